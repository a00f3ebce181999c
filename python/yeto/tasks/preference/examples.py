# SPDX-License-Identifier: Apache-2.0
"""KTO's examples, and the mismatched ones from which it estimates the KL divergence.

Each prompt gets the answer of its neighbour in the shuffled first epoch. That neighbour is fixed,
so the reference scores a mismatched example once, and a step may hold a single example.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from yeto.errors import YetoError
from yeto.learner.dataset import Dataset, plan
from yeto.learner.options import Options

_EXAMPLES_AT_ONCE = 1024
_GROWTH_MAX = 2  # A pass without gradients has room for this many times the tokens.


@dataclass(frozen=True)
class Mismatched:
    """A packed sequence, like those of the plan. Its `rows` are numbered after the cache's own."""

    rows: list[int]
    ids: np.ndarray
    weights: np.ndarray
    position_ids: np.ndarray
    cu_seqlens: np.ndarray
    images: list[list[Any]]

    @property
    def tokens(self) -> int:
        return len(self.ids)


class LabelledExamples:
    def __init__(self, options: Options, dataset: Dataset) -> None:
        """Raises YetoError if there are not two training examples."""
        self._cache, self._seq_len = dataset.cache, options.seq_len
        epoch = plan(options, dataset)
        rows = np.empty(epoch.rows, np.int64)
        for first in range(0, epoch.rows, _EXAMPLES_AT_ONCE):
            for one in epoch.at(range(first, min(first + _EXAMPLES_AT_ONCE, epoch.rows))):
                rows[one.positions[0][1]] = one.rows[0]
        self.bad = sum(map(self._cache.is_rejected, rows.tolist()))
        self.good = len(rows) - self.bad
        order = rows[np.sort(np.unique(rows, return_index=True)[1])]
        if len(order) < 2:
            where = ", ".join(options.recipe["data"])
            raise YetoError("E_DATA", "KTO needs at least two training examples", where, "add rows")
        # For each row of the cache, also a held-out one, the training row whose answer it gets.
        self.neighbours = np.resize(order, self._cache.rows)
        self.neighbours[order] = np.roll(order, 1)

    def mismatched(self, sequences: Sequence[Any], packed: bool) -> list[Mismatched]:
        """The prompts with their neighbours' answers. Many short rows may get long answers, so a
        sequence is split where it would outgrow the memory of a training pass."""
        out = []
        for sequence in sequences:
            group: list[Mismatched] = []
            tokens = 0
            for one in sorted(self._mismatched_rows(sequence), key=lambda one: one.tokens):
                tokens = tokens + one.tokens if packed else (len(group) + 1) * one.tokens
                if tokens > _GROWTH_MAX * self._seq_len:
                    out.append(_joined(group))
                    group, tokens = [], one.tokens
                group.append(one)
            out.append(_joined(group))
        return out

    def _mismatched_rows(self, sequence: Any) -> Iterator[Mismatched]:
        """Each is cut at --seq-len."""
        pictures = getattr(sequence, "images", None) or [()] * len(sequence.rows)
        bounds = pairwise(sequence.cu_seqlens)
        for row, (begin, end), own in zip(sequence.rows, bounds, pictures, strict=True):
            prompt = sequence.ids[begin : begin + (sequence.weights[begin:end] > 0).argmax()]
            other, spans = self._cache.row(int(self.neighbours[row]))
            scored = np.zeros(len(other), np.float32)
            for first, last, weight in spans:
                scored[first:last] = weight
            answer = slice(spans[0][0], spans[0][0] + self._seq_len - len(prompt))
            ids = np.concatenate([prompt, other[answer]])
            yield Mismatched(
                [self._cache.rows + row],
                ids,
                np.pad(scored[answer], (len(prompt), 0)),
                np.arange(len(ids)),
                np.array([0, len(ids)]),
                [_images_in(prompt, own)],
            )


def _joined(rows: Sequence[Mismatched]) -> Mismatched:
    return Mismatched(
        [one.rows[0] for one in rows],
        np.concatenate([one.ids for one in rows]),
        np.concatenate([one.weights for one in rows]),
        np.concatenate([one.position_ids for one in rows]),
        np.cumsum([0, *(one.tokens for one in rows)]),
        [one.images[0] for one in rows],
    )


def _images_in(prompt: np.ndarray, images: Sequence[Any]) -> list[Any]:
    """An answer of several turns may have images too."""
    ends = zip(images, accumulate(image.tokens for image in images), strict=True)
    return [image for image, end in ends if end <= (prompt == image.token_id).sum()]
