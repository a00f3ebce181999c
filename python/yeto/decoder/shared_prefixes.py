# SPDX-License-Identifier: Apache-2.0
"""The tokens of a pass whose rows begin alike.

In a causal model such tokens have the same hidden states in every row. The decoder is given only
their first occurrence; attention and recurrent layers spread them over the rows again, and their
gradients add up.
"""

from dataclasses import dataclass
from typing import Any

import torch

from yeto.kernels.rows import Ends, to_device
from yeto.learner.fast_paths import FastPath, claim

claim(FastPath.SHARED_PREFIXES, __name__)


@dataclass(frozen=True)
class SharedPrefixes:
    """`kept` are the positions of the packed sequence that are computed. Position i has the states
    of position `kept[source[i]]`. Each row keeps its last tokens, and `kept_ends` are their ends
    within `kept`."""

    kept: torch.Tensor
    source: torch.Tensor
    kept_ends: Ends

    def to(self, device: torch.device) -> "SharedPrefixes":
        kept, source = to_device(self.kept, device), to_device(self.source, device)
        return SharedPrefixes(kept, source, self.kept_ends)

    def spread(self, heads: torch.Tensor, dim: int = 2) -> torch.Tensor:
        """A tensor [1, ...] with the kept tokens along `dim`, as one with all tokens."""
        tokens = heads.movedim(dim, 1).squeeze(0)
        return _Spread.apply(tokens, self.source)[None].movedim(1, dim)

    def select(self, states: torch.Tensor, dim: int = 1) -> torch.Tensor:
        """The reverse of `spread`."""
        return states.movedim(dim, 1).squeeze(0).index_select(0, self.kept)[None].movedim(1, dim)


class _Spread(torch.autograd.Function):
    """`index_select` whose gradients add up in float32, since a token may have many copies."""

    @staticmethod
    def forward(ctx: Any, tokens: torch.Tensor, source: torch.Tensor) -> torch.Tensor:
        ctx.shape, ctx.source = tokens.shape, source
        return tokens.index_select(0, source)

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        wide = grads[0].float()
        return wide.new_zeros(ctx.shape).index_add_(0, ctx.source, wide).to(grads[0].dtype), None
