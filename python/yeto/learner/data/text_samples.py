# SPDX-License-Identifier: Apache-2.0
"""The `Samples` of a token cache."""

from collections.abc import Sequence
from typing import Any

from yeto._core.data import Plan
from yeto.learner.data.fixed_training import FixedTraining
from yeto.learner.data.step_size import ONE_EXAMPLE, is_batch_given
from yeto.learner.dataset import Dataset, plan


class TextSamples:
    """`packing` says whether this island packs. It changes only how a step is computed."""

    def __init__(self, training: FixedTraining, dataset: Dataset, packing: bool) -> None:
        options = training.options
        self._training = training
        self._dataset = dataset
        self._packing = packing
        # Sequences that are not packed get similar lengths within a step. Examples are only
        # shuffled, since their batches must not depend on the packing.
        sorts_by_length = is_batch_given(options) and not options.batch_examples
        batch = training.batch if sorts_by_length else 1
        self._plan = plan(options, dataset, training.packs_samples, batch=batch)

    def at(self, positions: Sequence[int]) -> list[Any]:
        return list(self._plan.at(positions))

    def sequences(self, samples: Sequence[Any]) -> list[Any]:
        training = self._training
        if training.packs_samples and self._packing:
            capacity = training.options.seq_len  # A few samples hold two sequences.
            return [part for one in samples for part in self._regroup([one], capacity)]
        return self._regroup(samples, training.size.sequence_tokens or ONE_EXAMPLE)

    def examples(self, samples: Sequence[Any]) -> list[Any]:
        return self._regroup(samples, ONE_EXAMPLE)

    def place(self, row: int) -> str:
        return str(self._dataset.cache.place(row))

    def _regroup(self, samples: Sequence[Any], capacity: int) -> list[Any]:
        multiple = self._training.sequence_multiple
        return regroup(self._dataset, samples, capacity, self._packing, multiple)


def regroup(
    dataset: Dataset, sequences: Sequence[Any], capacity: int, packing: bool, multiple: int
) -> list[Any]:
    """The same examples in sequences of up to `capacity` tokens, the longest first. If they are
    packed, their number is a multiple of `multiple` as far as there are examples."""
    regrouped: list[Any] = Plan.regroup(sequences, capacity, packing, multiple)
    if dataset.images:
        for one in regrouped:
            one.images = [dataset.row_images(row) for row in one.rows]
    return regrouped
