# SPDX-License-Identifier: Apache-2.0
"""What a trainer gets for a step, or for an evaluation."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

# `Boundary.request_rows`: the syncer leases the rows that an island trains.
Leases = Callable[[int, int], tuple[int, int, int, int]]


class Order(Protocol):
    """The examples of all epochs, one after the other."""

    def at(self, positions: Sequence[int]) -> list[Any]:
        """The example at each position."""

    def sequences(self, examples: Sequence[Any]) -> list[Any]:
        """Those of `at`, grouped as this island computes them."""

    def place(self, row: int) -> str:
        """FILE:ROW."""


@dataclass(frozen=True)
class Work:
    """What a step trains on all ranks together. `weight` is the sum of the targets' weights."""

    tokens: int
    targets: int
    weight: float


@dataclass(frozen=True)
class Step:
    """The bins of one optimizer step, all ranks together; bin j belongs to rank j mod ranks. With
    gradient exchange it is a part of such a step. A held-out batch has only `bins`."""

    bins: list[Any]
    following: Sequence[Any] = field(default=(), compare=False)  # The bins that are read ahead.
    positions: Sequence[int] = ()  # Of its examples in `order`.
    step_positions: Sequence[int] = ()  # Of the whole optimizer step.
    order: Order | None = field(default=None, compare=False)
    seed: int | None = None  # For dropout, which so needs no saved generator.

    @property
    def work(self) -> Work:
        return Work(
            sum(one.tokens for one in self.bins),
            sum(one.targets for one in self.bins),
            sum(one.weight_sum for one in self.bins),
        )
