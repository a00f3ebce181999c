# SPDX-License-Identifier: Apache-2.0
"""The gate of an MLP (Shazeer, 2020)."""

from dataclasses import dataclass

import torch
from torch.nn import functional

from yeto.kernels.operation import ENDS, Operation, Sample
from yeto.kernels.rows import Ends


@dataclass(frozen=True)
class SwiGlu(Operation):
    """The outputs [..., width] of the gate and up projections in, one such tensor out. A kernel
    keeps only these two, and may overwrite them with their gradients."""

    name = "SwiGLU"
    time = 0

    @classmethod
    def of(cls, width: int, dtype: torch.dtype) -> "SwiGlu":
        names = "the gate", "the up projection"
        return cls(dtype, [Sample(name, (ENDS[-1], width), dtype, 0) for name in names])

    def reference(self, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        gate, up = tensors
        return functional.silu(gate) * up


def with_liger(_operation: SwiGlu, _ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
    from liger_kernel.ops import LigerSiLUMulFunction

    return LigerSiLUMulFunction.apply(*tensors)
