# SPDX-License-Identifier: Apache-2.0
"""The float32 weights of full tuning, which the optimizer, snapshots and the syncer work on.

They have the names and shapes of the Transformers model. The rows of each are dealt out, in rank
order, to the ranks that compute with any part of it. So a tensor never leaves its pipeline stage,
and data-parallel ranks share the optimizer state. The Megatron model holds working copies.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import distributed

from yeto.backends.megatron.checkpoint import Checkpoint, StoredPart, stored_parts
from yeto.backends.megatron.pieces import Piece, mismatch
from yeto.backends.torch.offload import discard
from yeto.backends.torch.optimizer import sum_of_squares
from yeto.learner.parameters import Slice
from yeto.learner.ranks import Ranks

_ROUND_VALUES = 1 << 24  # About the most that one message has.

Views = Mapping[int, Sequence[torch.Tensor]]  # By the other rank.


@dataclass
class _Round:
    """By the other rank: the parts of this rank's master weights that it computes with, and the
    parts of this rank's parameters whose master weights it has. Both ends have the same order."""

    owned: dict[int, list[tuple[int, slice, tuple[Any, ...]]]] = field(default_factory=dict)
    held: dict[int, list[tuple[torch.Tensor, slice]]] = field(default_factory=dict)


class MasterWeights:
    """All ranks call every method together. Those for gradients are those of `Gradients`."""

    def __init__(
        self,
        shapes: Mapping[str, tuple[int, ...]],
        pieces: Sequence[Piece],
        checkpoint: Checkpoint,
        ranks: Ranks,
    ) -> None:
        """`shapes` are those of the trained tensors, in their order."""
        self._ranks, self._pieces = ranks, pieces
        self._device, self._dtype = pieces[0].parameter.device, pieces[0].parameter.dtype
        self._holders: dict[str, list[tuple[int, int, range, tuple[slice, ...]]]]
        self._holders = defaultdict(list)
        for rank, held in enumerate(ranks.gather([piece[:3] for piece in pieces])):
            for number, (name, rows, columns) in enumerate(held):
                self._holders[name].append((rank, number, rows, columns))
        self.slices: list[Slice] = []
        self.stored_names: set[str] = set()
        rounds: dict[int, dict[int, _Round]] = defaultdict(lambda: defaultdict(_Round))
        values = 0
        for name, shape in shapes.items():  # Small tensors travel together, large ones in parts.
            self._deal(name, shape, rounds[values // _ROUND_VALUES])
            values += math.prod(shape)
        self._rounds = [parts[at] for parts in rounds.values() for at in sorted(parts)]
        self.tensors = [
            torch.nn.Parameter(checkpoint.read(name, own, self._device, torch.float32))
            for name, own in zip(shapes, self.slices, strict=True)
        ]
        self._sums: dict[torch.Tensor, torch.Tensor] = {}  # A parameter's gradient on this rank.
        self._sums_are_spent = True
        for piece in pieces:
            if piece.name in self.stored_names and piece.parameter not in self._sums:
                self._sums[piece.parameter] = torch.empty_like(piece.parameter, dtype=torch.float32)
                piece.parameter.register_post_accumulate_grad_hook(partial(_move, self._sums))
        self._loss = torch.zeros((), dtype=torch.float64, device=self._device)
        ranks.sum_(self._loss)  # NCCL needs all ranks in its first call, and `_exchange` has some.

    def publish(self) -> None:
        """Copies the master weights into the Megatron model."""
        for one in self._rounds:
            owned, held = self._views(one, self.tensors, lambda parameter: parameter)
            self._exchange(owned, held, self._dtype, torch.Tensor.copy_)

    def clear(self) -> None:
        self.release()
        self._sums_are_spent = False
        self._loss.zero_()
        for total in self._sums.values():
            total.zero_()

    def add_loss(self, loss: torch.Tensor) -> None:
        self._loss += loss.detach()

    def summed(self) -> list[torch.Tensor]:
        if self.tensors[0].grad is None:
            gradients = [torch.zeros_like(tensor) for tensor in self.tensors]
            for one in self._rounds:
                owned, held = self._views(one, gradients, self._sums.__getitem__)
                self._exchange(held, owned, torch.float32, torch.Tensor.add_)
            for tensor, gradient in zip(self.tensors, gradients, strict=True):
                tensor.grad = gradient
            self._sums_are_spent = True
        return [tensor.grad for tensor in self.tensors]

    def reduce(self) -> tuple[float, float]:
        sums = torch.stack([self._loss, sum_of_squares(self.summed())])
        self._ranks.sum_(sums)
        return float(sums[0]), math.sqrt(float(sums[1]))

    def scale(self, factor: float) -> None:
        torch._foreach_mul_(self.summed(), factor)

    def release(self) -> None:
        for tensor in self.tensors:
            tensor.grad = None

    def drop_gradients(self) -> None:
        """Before offloading, which would copy each rank's float32 sums to the host."""
        if self._sums_are_spent:
            discard(self._sums.values())

    def _deal(self, name: str, shape: tuple[int, ...], rounds: dict[int, _Round]) -> None:
        stored = [part.name for part in stored_parts(name, Slice(shape, 0, shape[0]))]
        if missing := [one for one in stored if one not in self._holders]:
            raise mismatch(f"lacks the tensor {missing[0]}")
        self.stored_names.update(stored)
        owners = {rank for one in stored for rank, *_ in self._holders[one]}
        first, dealt, number = 0, 0, len(self.slices)
        for rank in range(self._ranks.size):
            dealt += rank in owners
            own = Slice(shape, first, shape[0] * dealt // len(owners) - first)
            first += own.rows
            if rank == self._ranks.rank:
                self.slices.append(own)
            step = max(1, _ROUND_VALUES // own.width)
            for at in range(0, own.rows, step):
                some = Slice(shape, own.first + at, min(step, own.rows - at))
                self._route(name, some, rank, (number, slice(at, at + step)), rounds[at // step])

    def _route(
        self, name: str, some: Slice, owner: int, where: tuple[int, slice], into: _Round
    ) -> None:
        """`where` says which of the owner's tensors has these rows, and which of its rows."""
        for part in stored_parts(name, some):
            for holder, piece, rows, index in self._overlaps(part):
                if owner == self._ranks.rank:
                    into.owned.setdefault(holder, []).append((*where, index))
                if holder == self._ranks.rank:
                    *_, parameter, at = self._pieces[piece]
                    local = slice(at + rows.start, at + rows.stop)
                    into.held.setdefault(owner, []).append((parameter, local))

    def _overlaps(self, part: StoredPart) -> Iterator[tuple[int, int, range, tuple[Any, ...]]]:
        """Each piece that has some of `part`: its rank and number, which of its rows these are, and
        where they lie in the master weights that have `part`."""
        *expert, within = part.within or (slice(0, None),)
        shift = within.start - part.rows.start
        for holder, number, rows, columns in self._holders[part.name]:
            begin, end = max(rows.start, part.rows.start), min(rows.stop, part.rows.stop)
            if begin < end:
                index = (*expert, slice(begin + shift, end + shift), *columns)
                yield holder, number, range(begin - rows.start, end - rows.start), index

    @staticmethod
    def _views(
        one: _Round, tensors: Sequence[torch.Tensor], local: Callable[[torch.Tensor], torch.Tensor]
    ) -> tuple[Views, Views]:
        return (
            {
                rank: [tensors[n].data[rows][at] for n, rows, at in parts]
                for rank, parts in one.owned.items()
            },
            {rank: [local(p).data[at] for p, at in parts] for rank, parts in one.held.items()},
        )

    def _exchange(
        self, sources: Views, targets: Views, dtype: torch.dtype, put: Callable[..., Any]
    ) -> None:
        """Calls `put(target, source)`, in the same order in every run. Two ranks exchange one
        message each way, and ranks that have nothing to exchange do not wait."""
        own, calls = self._ranks.rank, []
        arriving = {own: sources.get(own, ())}
        for rank in sorted({*sources, *targets} - {own}):
            if rank in sources:
                flat, parts = self._buffer(sources[rank], dtype)
                torch._foreach_copy_(parts, sources[rank])
                calls.append(distributed.P2POp(distributed.isend, flat, rank))
            if rank in targets:
                flat, arriving[rank] = self._buffer(targets[rank], dtype)
                calls.append(distributed.P2POp(distributed.irecv, flat, rank))
        for request in distributed.batch_isend_irecv(calls) if calls else ():
            request.wait()
        for rank, parts in arriving.items():
            for target, source in zip(targets.get(rank, ()), parts, strict=True):
                put(target, source)

    def _buffer(self, like: Sequence[torch.Tensor], dtype: torch.dtype) -> tuple[Any, Any]:
        """A flat tensor, and its parts in these shapes."""
        sizes = [one.numel() for one in like]
        flat = torch.empty(sum(sizes), dtype=dtype, device=self._device)
        return flat, [part.view_as(one) for part, one in zip(flat.split(sizes), like, strict=True)]


def _move(sums: Mapping[torch.Tensor, torch.Tensor], parameter: torch.Tensor) -> None:
    """Gradients add up in float32, whatever the model computes in."""
    sums[parameter].add_(parameter.grad)
    parameter.grad = None
