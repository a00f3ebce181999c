# SPDX-License-Identifier: Apache-2.0
"""Packed rows that begin with the same tokens, such as a prompt, compute them once.

In a causal model those tokens have the same hidden states in every row. The decoder is given only
their first occurrence; attention and recurrent layers spread them over the rows again, and their
gradients add up.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import numpy as np
import torch

from yeto.kernels.rows import Ends
from yeto.learner.fast_paths import FastPath, claim
from yeto.learner.log import log
from yeto.tasks.causal_lm.batch import Batch
from yeto.tasks.causal_lm.packing_check import (
    evaluating,
    jittered_embeddings,
    model_tolerance,
    state_difference,
    watched_embeddings,
)

# Below this share of repeated tokens, the copies around attention cost more than is saved.
_REPEATED_MIN = 0.03
# The last row shares two tokens with the second. The first is its reference and shares nothing.
_PROBE = ((11, 12, 15, 16), (11, 12, 13, 14), (11, 12, 15, 16))
_PROBE_SHARED = 2

claim(FastPath.SHARED_PREFIXES, __name__)


@dataclass(frozen=True)
class SharedPrefixes:
    """`kept` are the positions of the packed sequence that are computed. Position i has the states
    of position `kept[source[i]]`. Each row keeps its last tokens, and `kept_ends` are their ends
    within `kept`."""

    kept: torch.Tensor
    source: torch.Tensor
    kept_ends: Ends = ()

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


current: ContextVar[SharedPrefixes | None] = ContextVar("yeto_prefixes", default=None)


def common_length(first: np.ndarray, second: np.ndarray) -> int:
    """The number of tokens that both begin with."""
    size = min(len(first), len(second))
    return int(np.append(first[:size] != second[:size], True).argmax())


def find(batch: Batch) -> SharedPrefixes | None:
    """None if the batch is not packed or repeats too little."""
    if batch.cu_seqlens is None or len(batch.cu_seqlens) <= 2:
        return None
    ids = batch.ids[0].cpu().numpy().copy()
    numbers: dict[str, int] = {}
    for image, tokens in batch.images:  # Different images have the same ids.
        ids[tokens] = -1 - numbers.setdefault(image.key, len(numbers))
    source, kept, ends = np.empty(len(ids), np.int64), [], [0]
    branches: dict[tuple[int, int], slice] = {}  # (the kept token before, a token) -> its row
    for begin, end in pairwise(batch.cu_seqlens):
        length, last = 0, -1
        # Each row keeps a token, so that no kernel sees a row without queries.
        while begin + length < end - 1:
            other = branches.setdefault((last, ids[begin + length]), slice(begin, end))
            if other.start == begin:
                break
            length = common_length(ids[other], ids[begin : end - 1])
            source[begin : begin + length] = source[other][:length]
            last = int(source[begin + length - 1])
        kept.append(np.arange(begin + length, end))
        ends.append(ends[-1] + len(kept[-1]))
        source[kept[-1]] = np.arange(*ends[-2:])
    if ends[-1] >= (1 - _REPEATED_MIN) * len(ids):
        return None
    on_device = batch.ids.new_tensor
    return SharedPrefixes(on_device(np.concatenate(kept)), on_device(source), tuple(ends))


@contextmanager
def computed_once(batch: Batch, shared: SharedPrefixes | None) -> Iterator[Batch]:
    """Yields the batch with only the tokens that `shared` keeps, for a forward pass inside.
    `cu_seqlens` still describe the whole rows, which attention sees."""
    if shared is not None and batch.position_ids is not None:
        batch = replace(
            batch,
            ids=shared.select(batch.ids),
            position_ids=shared.select(batch.position_ids),
            positions=shared.source[batch.positions],
        )
    token = current.set(shared)
    try:
        yield batch
    finally:
        current.reset(token)


def gives_same_states(
    model: Any, decode: Callable[[Batch], torch.Tensor], dtype: torch.dtype
) -> bool:
    """Whether a row with a shared prefix has the hidden states that it has alone. `decode` gives
    those of a batch, and computes in `dtype`. In half precision values are too coarse, so the row
    must also have a gradient of zero to the tokens that lie between its prefix and its rest.

    The model must have passed `PackingCheck` with packed rows. That rules out a dependence on the
    whole sequence, so one pass can hold both the shared row and its reference."""
    rows = torch.tensor(_PROBE, device=model.get_input_embeddings().weight.device)
    ids, length = rows.view(1, -1), rows.shape[1]
    every, ends = torch.arange(rows.numel()).to(ids), tuple(range(0, rows.numel() + 1, length))
    batch = Batch(ids, every, ids[0], len(every), (), None, every[None] % length, ends)
    # The search sees other tokens in the first row, and so leaves that row whole.
    shared = find(replace(batch, ids=ids * (every >= length)))
    exact = dtype == torch.float32
    with evaluating(model), torch.no_grad(), jittered_embeddings(model, dtype):
        with computed_once(batch, shared) as computed:
            jittered = decode(computed)[0, :length]
    with evaluating(model), watched_embeddings(model) as embedded:
        with torch.set_grad_enabled(not exact), computed_once(batch, shared) as computed:
            alone, _, sharing = decode(computed)[0, computed.positions].split(length)
        if not exact:
            (gradient,) = torch.autograd.grad(sharing, embedded[0], alone.detach().flip(1))
            if gradient[:, length + _PROBE_SHARED : 2 * length].any():
                return False
    tolerance = model_tolerance(model, dtype)
    if problem := state_difference((sharing, alone, jittered), _PROBE_SHARED, tolerance):
        log.warning(f"shared prefixes are not used: {problem}")
    return problem is None
