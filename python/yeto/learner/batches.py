# SPDX-License-Identifier: Apache-2.0
"""What a trainer gets for a step, or for an evaluation."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np

from yeto.learner.evaluation.row_scores import RowPart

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
    gradient exchange it is a part of such a step. A held-out batch has `bins` and `parts`."""

    bins: list[Any]
    following: Sequence[Any] = field(default=(), compare=False)  # The bins that are read ahead.
    positions: Sequence[int] = ()  # Of its examples in `order`.
    step_positions: Sequence[int] = ()  # Of the whole optimizer step.
    order: Order | None = field(default=None, compare=False)
    seed: int | None = None  # For dropout, which so needs no saved generator.
    parts: Sequence[RowPart] = ()  # One for each held-out example, in the order of the bins.

    @property
    def work(self) -> Work:
        return Work(
            sum(one.tokens for one in self.bins),
            sum(one.targets for one in self.bins),
            sum(one.weight_sum for one in self.bins),
        )


def mean_loss(
    batches: Iterable[Step], example_losses: Callable[[list[Step]], Iterable[list[float]]]
) -> float:
    """`Trainer.evaluate`, for a trainer that has `example_losses` of its own."""
    batches = list(batches)
    weight = sum(batch.work.weight for batch in batches)
    return sum(map(sum, example_losses(batches))) / max(weight, 1e-9)


def sums_by_row(values: np.ndarray, positions: np.ndarray, ends: Sequence[int]) -> np.ndarray:
    """float64 [rows]. Row k has the `values` whose `positions` are in [ends[k], ends[k + 1])."""
    return np.bincount(np.searchsorted(ends[1:], positions, "right"), values, len(ends) - 1)
