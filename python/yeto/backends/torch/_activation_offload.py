# SPDX-License-Identifier: Apache-2.0
"""Keeps the inputs of recomputed layers in pinned host memory.

Transformers' own offloading copies on the training stream, and pins up to twice the memory. Here a
second stream copies an input out while its layer runs, and back during the backward pass of the
layer above. On a CPU the same copies are made at once, and save nothing.
"""

import math
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from yeto.backends.torch._pinned import Allocator
from yeto.backends.torch.devices import kind_of
from yeto.errors import YetoError
from yeto.host import host_bytes

_BLOCK_BYTES = 1 << 24  # PyTorch rounds each pinned allocation up to a power of two.
_HOST_SHARE = 0.85  # As in the planner.


def check_host_memory(size: float, ranks: int) -> None:
    """Raises YetoError (E_CONFLICT) unless each of this machine's `ranks` can offload `size`."""
    usable = _HOST_SHARE * host_bytes()
    if ranks * size > usable:
        raise YetoError(
            "E_CONFLICT",
            f"offloading needs {ranks * size / 1e9:.1f} GB of host memory",
            f"this machine can spare {usable / 1e9:.1f} GB",
            "use a machine with more host memory or GPU memory, --base-quantization nf4, or "
            "shorter samples (--seq-len, --num-frames)",
        )


class HostMemory:
    """Blocks of host memory, and the stream that copies to and from them."""

    def __init__(self, device: torch.device) -> None:
        kind = kind_of(device)
        self._allocator = Allocator(device, math.inf)  # `check_host_memory` is the limit.
        self._runtime = kind.module
        self._stream = None if kind.is_host else kind.module.Stream()
        self.unused: list[torch.Tensor] = []

    def take(self, size: int) -> list[torch.Tensor]:
        count = -(-size // _BLOCK_BYTES)
        while count > len(self.unused):
            self.unused.append(self._allocator.block(_BLOCK_BYTES))
        return [self.unused.pop() for _ in range(count)]

    def start_copy(
        self, tensor: torch.Tensor, blocks: Sequence[torch.Tensor], to_host: bool
    ) -> Callable[[], None]:
        """Returns a function that makes the training stream wait for the copy. `tensor` must not
        be freed before that."""

        def copy() -> None:
            parts = tensor.view(-1).view(torch.uint8).split(_BLOCK_BYTES)
            for part, block in zip(parts, blocks, strict=True):
                target, source = (block, part) if to_host else (part, block)
                target[: len(part)].copy_(source[: len(part)], non_blocking=True)

        if self._stream is None:
            copy()
            return lambda: None
        training = self._runtime.current_stream()
        self._stream.wait_stream(training)
        with self._runtime.stream(self._stream):
            copy()
        copied = self._runtime.Event()
        copied.record(self._stream)
        return partial(training.wait_event, copied)


class _Input:
    """The input of one layer, which the autograd graph owns. `below` is the previous layer's."""

    def __init__(self, host: HostMemory, tensor: torch.Tensor, below: "_Reference") -> None:
        self._host = host
        self._below = below
        self._blocks: list[torch.Tensor] = []
        self._await_copy: Callable[[], None] = lambda: None
        self._tensor: torch.Tensor | None = tensor.detach()
        self._allocate = partial(
            torch.empty, tensor.shape, dtype=tensor.dtype, device=tensor.device
        )

    def start_offload(self) -> None:
        assert self._tensor is not None
        self._tensor = self._tensor.contiguous()
        self._blocks = self._host.take(self._tensor.nbytes)
        self._await_copy = self._host.start_copy(self._tensor, self._blocks, to_host=True)

    def finish_offload(self) -> None:
        if self._blocks:
            self._await_copy()
            self._tensor = None

    def prefetch(self) -> torch.Tensor:
        if self._tensor is None:
            self._tensor = self._allocate()
            self._await_copy = self._host.start_copy(self._tensor, self._blocks, to_host=False)
        return self._tensor

    def unpack(self) -> torch.Tensor:
        tensor = self.prefetch()
        self._await_copy()
        if below := self._below():
            below.prefetch()
        return tensor

    def __del__(self) -> None:
        self._await_copy()  # A pass may have failed during a copy.
        self._host.unused += self._blocks


_Reference = Callable[[], _Input | None]


class ActivationOffload:
    """Offloads the inputs of the first `count` of these decoder layers, if they are recomputed.
    Checkpointing must have been enabled. A model that checkpoints its layers itself passes none,
    and calls `run_layer`."""

    def __init__(self, layers: Sequence[Any], device: torch.device) -> None:
        self.count = 0
        self._host = HostMemory(device)
        self._last: _Reference = lambda: None
        for index, layer in enumerate(layers):
            checkpoint = layer._gradient_checkpointing_func
            layer._gradient_checkpointing_func = partial(self.run_layer, index, checkpoint)

    def run_layer(
        self, index: int, checkpoint: Callable[..., Any], forward: Any, *args: Any, **kwargs: Any
    ) -> Any:
        if not (self.count and args):
            return checkpoint(forward, *args, **kwargs)
        if last := self._last():
            last.finish_offload()
        own = _Input(self._host, args[0], self._last if index else lambda: None)
        self._last = weakref.ref(own)
        if index < self.count:
            own.start_offload()
        # A checkpoint saves only its arguments, in order. Autograd keeps these hooks alive.
        waiting = [own]

        def pack(tensor: torch.Tensor) -> Any:
            return waiting.pop() if waiting and tensor.numel() else tensor.detach()

        with torch.autograd.graph.saved_tensors_hooks(pack, _unpack):
            return checkpoint(forward, *args, **kwargs)


def _unpack(saved: _Input | torch.Tensor) -> torch.Tensor:
    return saved.unpack() if isinstance(saved, _Input) else saved
