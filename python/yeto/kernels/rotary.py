# SPDX-License-Identifier: Apache-2.0
"""The rotary embedding of queries and keys (Su and others, 2021), which pairs the two halves of the
first values of each head."""

from dataclasses import dataclass
from typing import Any

import torch

from yeto.kernels.check import uniform
from yeto.kernels.operation import ENDS, Compute, Operation, Sample
from yeto.kernels.rows import Ends


@dataclass(frozen=True)
class Rotary(Operation):
    """Queries and keys [batch, heads, length, width], and cosines and sines [batch or 1, length,
    `rotated`], in; queries and keys out. A kernel may overwrite them and their gradients."""

    name = "the rotary embedding"
    time = 2

    rotated: int

    @classmethod
    def of(cls, heads: tuple[int, int], width: int, rotated: int, dtype: torch.dtype) -> "Rotary":
        counts = zip(("the queries", "the keys"), heads, strict=True)
        samples = [Sample(name, (1, count, ENDS[-1], width), dtype, 2) for name, count in counts]
        return cls(dtype, samples, rotated)

    def reference(self, ends: Ends, *tensors: torch.Tensor) -> Any:
        query, key, cos, sin = tensors
        cos, sin = cos[:, None], sin[:, None]
        return _rotated(query, cos, sin), _rotated(key, cos, sin)

    def run(self, kernel: Compute, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        query = tensors[0]
        half = torch.pi * uniform((1, query.shape[2], self.rotated // 2), query.device, seed=0)
        angles = half.repeat(1, 1, 2)
        cos, sin = (one.to(self.dtype).to(query.dtype) for one in (angles.cos(), angles.sin()))
        return torch.cat(list(kernel(self, ends, *tensors, cos, sin)), dim=1)


def with_liger(_operation: Rotary, _ends: Ends, *tensors: torch.Tensor) -> Any:
    from liger_kernel.ops import LigerRopeFunction

    return LigerRopeFunction.apply(*tensors)


def _rotated(x: torch.Tensor, cos: torch.Tensor, sin: torch.Tensor) -> torch.Tensor:
    if (rest := x.shape[-1] - cos.shape[-1]) > 0:
        turned, fixed = x.split([cos.shape[-1], rest], dim=-1)
        return torch.cat([_rotated(turned, cos, sin), fixed], dim=-1)
    first, second = x.chunk(2, dim=-1)
    return x * cos + torch.cat([-second, first], dim=-1) * sin
