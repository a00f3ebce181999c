# SPDX-License-Identifier: Apache-2.0
"""PEFT's LoRA layer with a forward and backward pass of fewer and smaller steps.

Results are PEFT's up to the order of additions; names, files and merging are PEFT's own. Imported
only once a model is loaded.
"""

from functools import partial
from typing import Any

import torch
from peft.tuners.lora.layer import Linear
from peft.utils.integrations import dequantize_module_weight
from transformers.pytorch_utils import Conv1D

from yeto.backends.torch._lora_groups import LoraGroup
from yeto.backends.torch._lora_products import Projection, Recomputed, project
from yeto.learner.fast_paths import FastPath, is_on

__all__ = ["LoraLinear", "dense_weight"]


def dense_weight(base: Any) -> torch.Tensor:
    """The frozen weight of a linear layer as [out, in]; a quantised one is unpacked for it."""
    weight: torch.Tensor = base.weight  # Our own NF4 layers unpack it at each access.
    if isinstance(weight, torch.nn.Parameter) and type(weight) is not torch.nn.Parameter:
        weight = dequantize_module_weight(base)
    return weight.t() if isinstance(base, Conv1D) else weight


def _dora_scale(
    a: torch.Tensor, b: torch.Tensor, base: Any, scale: float, magnitude: torch.Tensor
) -> torch.Tensor:
    """What each output is multiplied by: its magnitude over the norm of its row in W + scale·B·A.
    The norm counts as a constant (Liu and others, 2024, section 4.3)."""
    with torch.no_grad(), torch.autocast(a.device.type, enabled=False):
        norm = torch.addmm(dense_weight(base).float(), b, a, alpha=scale).norm(dim=1)
    return magnitude / norm


def _has_own_forward(base: Any) -> bool:
    """Whether this is a model's own subclass of Linear, which may compute more than x·Wᵀ + b."""
    return isinstance(base, torch.nn.Linear) and type(base).__module__.startswith("transformers")


class LoraLinear(Linear):
    """One active adapter on a frozen linear layer; whatever else goes PEFT's way."""

    input_group: LoraGroup | None = None
    _is_compiled = False

    def forward(
        self, x: torch.Tensor, *args: Any, source: Recomputed | None = None, **kwargs: Any
    ) -> torch.Tensor:
        if args or kwargs or not self.is_fast:
            return super().forward(x, *args, **kwargs)
        name, base = self.active_adapters[0], self.base_layer
        if self.input_group is not None and not x.is_inference():  # Those have no version to check.
            return self.input_group.output(self, x, source)
        projection = self.projection()
        if name not in self.lora_variant:
            return project(x, [projection], source)[0]
        (out,) = project(x, [projection._replace(bias=None)], source)
        magnitude = self.lora_magnitude_vector[name].weight
        out = out * _dora_scale(projection.a, projection.b, base, projection.scale, magnitude)
        return (out if base.bias is None else out + base.bias).to(x.dtype)

    @property
    def is_fast(self) -> bool:
        """Whether a call now would do without PEFT's forward pass."""
        name = self.active_adapters[0] if len(self.active_adapters) == 1 else None
        return (
            is_on(FastPath.LORA)
            and name in self.lora_A
            and not (_has_own_forward(self.base_layer) or self.disable_adapters or self.merged)
            and (not self.training or isinstance(self.lora_dropout[name], torch.nn.Identity))
        )

    @property
    def is_plain(self) -> bool:
        """Whether training computes this layer, and as nothing more than its `projection`."""
        return (
            is_on(FastPath.LORA)
            and not (self._is_compiled or self.lora_variant or _has_own_forward(self.base_layer))
            and all(isinstance(one, torch.nn.Identity) for one in self.lora_dropout.values())
            and all(one.requires_grad for one in self.lora_A.parameters())
            and not any(one.is_meta for one in self.parameters())
        )

    def projection(self) -> Projection:
        base = self.base_layer
        name = self.active_adapters[0]
        a, b = self.lora_A[name].weight, self.lora_B[name].weight
        return Projection(partial(dense_weight, base), base.bias, a, b, self.scaling[name])
