# SPDX-License-Identifier: Apache-2.0
"""Kernels that replace the forward pass of a Transformers layer, which is their reference."""

from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, field
from typing import Any, Self

import torch

from yeto.kernels.check import Comparison
from yeto.kernels.operation import ENDS, Compute, Operation, Sample
from yeto.kernels.rows import Ends

# Liger has other kernels for at least 32,768 rows of at most this width, as in a norm of heads.
# Such a call also tunes the gated norm for all passes of up to twice as many rows.
_MANY_ROWS = 32773
_NARROW = 256


@dataclass(frozen=True)
class Layers(Operation):
    """Liger changes a whole model, so `trial` does that and compares the whole model."""

    name = "the model's norms, rotary embedding and gates"

    trial: Callable[[], Comparison] = field(compare=False)
    obstacle: str | None = field(compare=False)

    @property
    def reference_name(self) -> str:
        return "the model's own layers"

    def reference(self, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        raise TypeError("a whole model is computed by its own forward pass")

    def compare(self, kernel: Compute, device: torch.device) -> Comparison:
        return self.trial()


@dataclass(frozen=True)
class Norm(Operation):
    name = "the RMS norm"
    time = 0

    kind: type
    width: int
    layer: Any = field(compare=False)

    @classmethod
    def of(cls, layer: Any, dtype: torch.dtype) -> Self:
        width = len(layer.weight)
        shape = (_MANY_ROWS if width <= _NARROW else ENDS[-1], width)
        names = ("the input", "the gate") if cls is GatedNorm else ("the input",)
        inputs = [Sample(name, shape, dtype, 0) for name in names]
        samples = [Sample("the weight", (width,), dtype), *inputs]
        return cls(dtype, samples, type(layer), width, layer)

    def reference(self, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        return self.call(type(self.layer).forward, *tensors)

    def call(self, forward: Any, weight: torch.Tensor, *inputs: torch.Tensor) -> torch.Tensor:
        """`forward` of the layer with another weight. Its own may be sharded."""
        other = copy(self.layer)
        other._parameters = {"weight": weight}
        return forward(other, *inputs)


@dataclass(frozen=True)
class GatedNorm(Norm):
    name = "the gated norm"


def with_liger(operation: Norm, _ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
    """For a layer that Liger has given its settings and its forward pass."""
    return operation.call(operation.layer.forward.__func__, *tensors)


def with_fla(operation: GatedNorm, _ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
    return operation.call(gated_forward, *tensors)


def gated_forward(norm: Any, states: torch.Tensor, gate: torch.Tensor) -> torch.Tensor:
    from fla.modules.norm.fused_norm_gate import rms_norm_gated

    return rms_norm_gated(states, gate, norm.weight, None, eps=norm.variance_epsilon)
