# SPDX-License-Identifier: Apache-2.0
"""RMS norms (Zhang and Sennrich, 2019), and a whole model that Liger has changed."""

from collections.abc import Callable
from dataclasses import dataclass, field

import torch
from torch.nn import functional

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
    """The weight [width] and the input [..., width] in. `offset` is added to the weight. A norm
    that `is_wide` multiplies by it in float32, and the others after rounding to the input's type.

    A kernel without an offset may overwrite the output's gradient."""

    name = "the RMS norm"
    time = 0

    width: int
    eps: float
    offset: float
    is_wide: bool

    @classmethod
    def of(
        cls, width: int, dtype: torch.dtype, eps: float, offset: float = 0, is_wide: bool = False
    ) -> "Norm":
        return cls(dtype, _samples(width, dtype, "the input"), width, eps, offset, is_wide)

    def reference(self, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        weight, x = tensors
        normed = _normalized(x, self.eps)
        if self.is_wide:
            return (normed * (self.offset + weight.float())).to(x.dtype)
        return (self.offset + weight if self.offset else weight) * normed.to(x.dtype)


@dataclass(frozen=True)
class GatedNorm(Operation):
    """As `Norm`, times the SiLU of a gate [..., width]."""

    name = "the gated norm"
    time = 0

    width: int
    eps: float

    @classmethod
    def of(cls, width: int, dtype: torch.dtype, eps: float) -> "GatedNorm":
        return cls(dtype, _samples(width, dtype, "the input", "the gate"), width, eps)

    def reference(self, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        weight, x, gate = tensors
        normed = weight * _normalized(x, self.eps).to(x.dtype)
        return (normed * functional.silu(gate.float())).to(x.dtype)


def with_liger(operation: Norm, _ends: Ends, weight: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
    from liger_kernel.ops import LigerRMSNormFunction

    casting, in_place = "gemma" if operation.is_wide else "llama", not operation.offset
    return LigerRMSNormFunction.apply(x, weight, operation.eps, operation.offset, casting, in_place)


def with_fla(operation: GatedNorm, _ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
    from fla.modules.norm.fused_norm_gate import rms_norm_gated

    weight, x, gate = tensors
    return rms_norm_gated(x, gate, weight, None, eps=operation.eps)


def _samples(width: int, dtype: torch.dtype, *names: str) -> list[Sample]:
    shape = (_MANY_ROWS if width <= _NARROW else ENDS[-1], width)
    return [Sample("the weight", (width,), dtype), *(Sample(one, shape, dtype, 0) for one in names)]


def _normalized(x: torch.Tensor, eps: float) -> torch.Tensor:
    wide = x.float()
    return wide * torch.rsqrt(wide.pow(2).mean(-1, keepdim=True) + eps)
