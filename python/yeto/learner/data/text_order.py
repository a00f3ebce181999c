# SPDX-License-Identifier: Apache-2.0
"""The `Order` of a token cache."""

from collections.abc import Sequence
from typing import Any

from yeto._core.data import Plan
from yeto.learner.data.training import ONE_EXAMPLE, Training
from yeto.learner.dataset import Dataset


class TextOrder:
    """`packing` says whether this island packs. It changes only how a step is computed."""

    def __init__(self, plan: Plan, dataset: Dataset, training: Training, packing: bool) -> None:
        self._plan = plan
        self._dataset = dataset
        self._capacity = training.sequence_tokens or ONE_EXAMPLE
        self._multiple = training.sequence_multiple
        self._packing = packing

    def at(self, positions: Sequence[int]) -> list[Any]:
        return self._plan.at(positions)

    def sequences(self, examples: Sequence[Any]) -> list[Any]:
        packed = Plan.regroup(examples, self._capacity, self._packing, self._multiple)
        return self._dataset.with_images(packed)

    def place(self, row: int) -> str:
        return str(self._dataset.cache.place(row))
