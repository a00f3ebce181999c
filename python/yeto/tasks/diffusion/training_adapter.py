# SPDX-License-Identifier: Apache-2.0
"""The frozen LoRA of --training-adapter. It is not merged, so that samples can go without it."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch.nn.functional import linear

from yeto.tasks.diffusion.lora_file import Delta


class _FrozenLora:
    """A forward hook of a linear layer."""

    def __init__(self, delta: Delta, device: torch.device, dtype: torch.dtype) -> None:
        self._a = torch.from_numpy(delta.a).to(device, dtype)
        self._b = torch.from_numpy(delta.scale * delta.b).to(device, dtype)
        self.enabled = True

    def __call__(self, _layer: Any, inputs: Any, output: torch.Tensor) -> torch.Tensor:
        if not self.enabled:
            return output
        return output + linear(linear(inputs[0].to(self._a.dtype), self._a), self._b)


def attach(
    denoiser: Any, deltas: Mapping[str, Delta], device: torch.device, dtype: torch.dtype
) -> None:
    """After the trained adapter is in place, whose layers do not call those that they wrap."""
    denoiser.frozen_loras = [_FrozenLora(delta, device, dtype) for delta in deltas.values()]
    for name, hook in zip(deltas, denoiser.frozen_loras, strict=True):
        denoiser.get_submodule(name).register_forward_hook(hook)


@contextmanager
def disabled(denoisers: Iterable[Any]) -> Iterator[None]:
    hooks = [hook for denoiser in denoisers for hook in getattr(denoiser, "frozen_loras", ())]
    for hook in hooks:
        hook.enabled = False
    try:
        yield
    finally:
        for hook in hooks:
            hook.enabled = True
