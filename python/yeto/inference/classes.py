# SPDX-License-Identifier: Apache-2.0
"""Macro F1 and the confusions, for rows whose reference answers are classes."""

from collections import Counter
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from yeto.inference.ranking import Pairing
from yeto.inference.report import Answer, Confusion, Record
from yeto.inference.scoring import plain_answer
from yeto.rl.rewards.reasoning import final_answer
from yeto.rl.scoring.intervals import Estimate, Metric

_CLASS_WORDS_MAX = 8
_CONFUSIONS_SHOWN = 5
_RESAMPLES = 1000


class Classes:
    """Of records that have a reference and answers of all sides. A row's first answer counts."""

    def __init__(self, records: Sequence[Record]) -> None:
        self._records = records
        texts = [_final(one.reference or "") for one in records]
        self._references = list(map(plain_answer, texts))
        self._names = dict(zip(self._references, texts, strict=True))

    @property
    def are_classes(self) -> bool:
        """Whether the references are short, and at least half of them occur more than once."""
        counts = Counter(self._references)
        repeated = sum(count for count in counts.values() if count > 1)
        is_short = all(len(name.split()) <= _CLASS_WORDS_MAX for name in counts)
        return is_short and len(counts) > 1 and 2 * repeated >= len(self._references)

    def macro_f1(self) -> Pairing:
        """The intervals are from a bootstrap, which draws the same rows for all sides."""
        numbers: dict[str | None, int] = {name: at for at, name in enumerate(self._names)}
        wanted = np.array([numbers[name] for name in self._references])
        given = {
            side: np.array([numbers.get(name, len(numbers)) for name in self._answers(side)])
            for side in self._records[0].answers
        }
        random, count = np.random.default_rng(0), len(wanted)
        scores: dict[str, list[float]] = {side: [] for side in given}
        for draw in range(1 + _RESAMPLES):
            rows = random.integers(count, size=count) if draw else np.arange(count)
            for side, answers in given.items():
                scores[side].append(_macro_f1(wanted[rows], answers[rows], len(numbers)))

        def pair(side: str, other: str | None) -> Metric:
            result = np.array(scores[side])
            if other is None:
                return Metric(count, None, _estimate(result), None)
            base = np.array(scores[other])
            return Metric(count, _estimate(base), _estimate(result), _estimate(result - base))

        return pair

    def confusions(self, side: str) -> list[Confusion]:
        """The most frequent ones."""
        pairs = Counter(zip(self._references, self._answers(side), strict=True))
        return [
            Confusion(self._names[wanted], self._names.get(given or ""), rows)
            for (wanted, given), rows in pairs.most_common()
            if wanted != given
        ][:_CONFUSIONS_SHOWN]

    def _answers(self, side: str) -> list[str | None]:
        """None for an answer that is no class."""

        def class_of(answer: Answer, reference: str) -> str | None:
            if answer.exact_match:
                return reference
            name = plain_answer(final_answer(answer.text) or "")
            return name if name and name in self._names and not answer.cut else None

        answers = (one.answers[side][0] for one in self._records)
        return list(map(class_of, answers, self._references))


def _final(reference: str) -> str:
    return (final_answer(reference) or reference).strip()


def _macro_f1(wanted: NDArray[np.int_], given: NDArray[np.int_], classes: int) -> float:
    """The mean over the classes that are wanted. The number `classes` stands for none."""
    right, due, said = (
        np.bincount(one, minlength=classes + 1) for one in (wanted[wanted == given], wanted, given)
    )
    return float(np.mean(2 * right[due > 0] / (due + said)[due > 0]))


def _estimate(scores: NDArray[np.float64]) -> Estimate:
    """From the score of the rows and those of the resamples. Equal ones give no interval."""
    low, high = map(float, np.quantile(scores[1:], [0.025, 0.975]))
    return Estimate(float(scores[0]), low, high) if low < high else Estimate(float(scores[0]))
