# SPDX-License-Identifier: Apache-2.0
"""Splits the tokens of a pass over a group of ranks, as in DeepSpeed-Ulysses (Jacobs and others,
2023).

Each rank computes most of a layer for its own stretch of tokens. Where tokens meet, the ranks
exchange their tensors, so that each has all tokens of some heads, and then change them back.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any

import torch

from yeto.backends.torch.distributed import PATIENCE
from yeto.learner.process.hang_watch import collective_work

_TOKENS_PER_RANK_MIN = 2  # Each rank needs one, also if the rows of a pair share their prompt.


class RowGroup:
    """`size` consecutive ranks, among them this one. All ranks of an island create theirs together.
    Sequences of more than `above_tokens` are split."""

    @collective_work()
    def __init__(self, size: int, above_tokens: float = 0) -> None:
        from torch import distributed

        self._dist = distributed
        self._group, _ = distributed.new_subgroups(size, timeout=PATIENCE)
        self.size = size
        self.rank = distributed.get_rank() % size
        self.above_tokens = max(int(above_tokens), _TOKENS_PER_RANK_MIN * size)

    def takes(self, sequence: Any) -> bool:
        return bool(sequence.tokens > self.above_tokens)

    def spread(self, sequences: Sequence[Any]) -> list["SplitSequence"]:
        """Each sequence once for every rank of a group. Entry j belongs to rank j mod ranks."""
        ranks = range(self.size)
        return [SplitSequence(one, self, rank) for one in sequences for rank in ranks]

    def own(self, sequence: Any) -> "SplitSequence":
        """For a list that has only this rank's sequences. It stands for the whole one there."""
        return SplitSequence(sequence, self, 0)

    def most(self, count: int) -> int:
        """The largest `count` of the group's ranks."""
        box = torch.tensor(count)
        self._dist.all_reduce(box, self._dist.ReduceOp.MAX, group=self._group)
        return int(box)

    def sum_(self, values: torch.Tensor) -> None:
        self._dist.all_reduce(values, group=self._group)

    def exchange(self, rows: torch.Tensor, sent: list[int], received: list[int]) -> torch.Tensor:
        """Sends `sent[k]` rows to rank k, and returns the `received[k]` of each, in their order."""
        out = rows.new_empty(sum(received), *rows.shape[1:])
        self._dist.all_to_all_single(out, rows.contiguous(), received, sent, group=self._group)
        return out


@dataclass(frozen=True)
class SplitSequence:
    """One rank's part in a packed sequence that its group computes. The counts of all parts add up
    to those of the `whole`."""

    whole: Any
    group: RowGroup
    rank: int  # In the group.

    @property
    def tokens(self) -> int:
        return _even_parts(self.whole.tokens, self.group.size)[self.rank]

    @property
    def targets(self) -> int:
        return 0 if self.rank else int(self.whole.targets)

    @property
    def weight_sum(self) -> float:
        return 0.0 if self.rank else float(self.whole.weight_sum)


def group_of(sequences: Sequence[Any]) -> RowGroup | None:
    """The group that splits any of these sequences."""
    return next((one.group for one in sequences if isinstance(one, SplitSequence)), None)


def whole(sequences: Sequence[Any]) -> list[Any]:
    """The sequences of one rank, with the whole one in place of a part."""
    return [one.whole if isinstance(one, SplitSequence) else one for one in sequences]


def distinct(sequences: Sequence[Any]) -> list[Any]:
    """The whole sequences of all ranks, with a split one only once."""
    return whole([one for one in sequences if not isinstance(one, SplitSequence) or one.rank == 0])


@dataclass(frozen=True)
class TokenSplit:
    """How `tokens` are divided among the ranks of a `group`, in one pass."""

    group: RowGroup
    tokens: int

    @cached_property
    def _counts(self) -> list[int]:
        return _even_parts(self.tokens, self.group.size)

    @cached_property
    def own(self) -> slice:
        begin = sum(self._counts[: self.group.rank])
        return slice(begin, begin + self._counts[self.group.rank])

    def by_heads(self, states: torch.Tensor, heads: int) -> torch.Tensor:
        """From [own tokens, all heads, ...] to [all tokens, own heads, ...]. `heads` is the number
        of query heads, of which these may be the fewer keys or values."""
        size = self.group.size
        chosen = own_heads(heads, states.shape[1], size)
        if chosen != tuple(range(states.shape[1])):
            states = states.index_select(1, _as_tensor(chosen, states.device))
        by_rank = states.unflatten(1, (size, -1)).transpose(0, 1).flatten(0, 1)
        return _exchanged(by_rank, self.group, [len(states)] * size, self._counts)

    def by_tokens(self, states: torch.Tensor, heads: int) -> torch.Tensor:
        """The reverse of `by_heads`."""
        size, own = self.group.size, self._counts[self.group.rank]
        by_rank = _exchanged(states, self.group, self._counts, [own] * size)
        return by_rank.unflatten(0, (size, own)).transpose(0, 1).flatten(1, 2)[:, :heads]

    def of_own_heads(self, parameter: torch.Tensor) -> torch.Tensor:
        """From [all heads, ...] to [own heads, ...]."""
        chosen = own_heads(len(parameter), len(parameter), self.group.size)
        own = _as_tensor(chosen, parameter.device).chunk(self.group.size)[self.group.rank]
        return parameter.index_select(0, own)

    def joiner(self, numbers: torch.Tensor, count: int) -> Callable[[torch.Tensor], torch.Tensor]:
        """A function that turns this rank's values, which are those with these `numbers`, into all
        `count`. Every rank then computes the same loss, and passes its gradient to its own ones."""

        def join(values: torch.Tensor) -> torch.Tensor:
            own = values.new_zeros(count).index_copy(0, numbers, values)
            every = own.detach().clone()
            self.group.sum_(every)
            return every + (own - own.detach())

        return join


@lru_cache(maxsize=64)
def own_heads(query_heads: int, heads: int, ranks: int) -> tuple[int, ...]:
    """Which of `heads` each rank gets, equally many for one rank after the other.

    If the query heads do not divide evenly, the last one is repeated, and its copies' outputs are
    dropped. A key head goes to each rank that has one of its queries."""
    each, group = -(-query_heads // ranks), query_heads // heads
    is_aligned = each % group == 0 or group % each == 0
    queries = range(0, each * ranks, min(each, group) if is_aligned else 1)
    return tuple(min(query, query_heads - 1) // group for query in queries)


@lru_cache(maxsize=64)  # A copy to a GPU waits for the GPU.
def _as_tensor(numbers: tuple[int, ...], device: torch.device) -> torch.Tensor:
    return torch.tensor(numbers, device=device)


def _even_parts(count: int, parts: int) -> list[int]:
    return [count // parts + (part < count % parts) for part in range(parts)]


def _exchanged(
    rows: torch.Tensor, group: RowGroup, sent: list[int], received: list[int]
) -> torch.Tensor:
    out: torch.Tensor = _Exchange.apply(rows, group, sent, received)
    return out


class _Exchange(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, rows: torch.Tensor, group: RowGroup, sent: list[int], received: list[int]
    ) -> torch.Tensor:
        ctx.group, ctx.sent, ctx.received = group, sent, received
        return group.exchange(rows, sent, received)

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        return ctx.group.exchange(grads[0], ctx.received, ctx.sent), None, None, None
