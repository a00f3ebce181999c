# SPDX-License-Identifier: Apache-2.0
"""Held-out scores row by row, from which paired intervals are computed. Manifests and evaluation
events carry them; see docs/formats/manifest.md and src/yeto/artifact/scores.h."""

import math
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any

LOSS = "loss"  # Lower is better. For every other metric, higher is.
ROWS_MAX = 1024  # Further rows are added to these in turn, which keeps the intervals valid.


@dataclass(frozen=True)
class RowPart:
    """Something that is scored, such as one window of a long text."""

    row: Hashable  # Equal for the parts of one row.
    content: str  # Equal in all runs that score the same thing.
    weight: float


@dataclass(frozen=True)
class Basis:
    """What a score was measured on, as `ScoreBasis` in scores.h."""

    rows: str = ""  # A digest of the rows. Empty if only a mean is stored.
    scale: str = ""  # See `loss_scale`.

    def agrees_with(self, other: "Basis") -> bool:
        """Whether two values of one metric may be compared. If a stored score lacks its scale, the
        rows decide; a mean without rows agrees only with scores that need no scale."""
        if not (self.rows and other.rows):
            return self.scale == other.scale
        return self.rows == other.rows and len({self.scale, other.scale} - {""}) < 2


@dataclass(frozen=True)
class RowScores:
    """One metric on the held-out rows. Rows that are not independent, such as the parts of one
    conversation, count as one."""

    rows: str  # A digest. Two scores with the same one pair up entry by entry.
    totals: list[float]  # Of the losses of a row's tokens, or the scores of its answers.
    weights: list[float]  # The number, or summed weight, of those. All are above zero.
    scale: str = ""

    @property
    def basis(self) -> Basis:
        return Basis(self.rows, self.scale)

    @property
    def mean(self) -> float:
        return sum(self.totals) / sum(self.weights)

    @staticmethod
    def of_parts(scored: Iterable[tuple[RowPart, float]]) -> "RowScores":
        """From each part and its total. The order in which they come does not matter."""
        by_row = defaultdict(list)
        for part, total in scored:
            by_row[part.row].append((part.content, part.weight, total))

        def contents(row: list[tuple[str, float, float]]) -> list[str]:
            return sorted(content for content, _, _ in row)

        rows = sorted(by_row.values(), key=contents)
        digest = sha256(repr(list(map(contents, rows))).encode())
        entries = [
            [part for row in rows[first::ROWS_MAX] for part in row]
            for first in range(min(len(rows), ROWS_MAX))
        ]
        return RowScores(
            digest.hexdigest()[:16],
            [_rounded(sum(total for _, _, total in entry)) for entry in entries],
            [_rounded(sum(weight for _, weight, _ in entry)) for entry in entries],
        )


def _rounded(value: float) -> float:
    return float(f"{value:.7g}")


def scores_to_json(scores: Mapping[str, RowScores]) -> dict[str, Any]:
    """By metric. A total that is not finite becomes null."""
    return {
        metric: {key: value for key, value in vars(one).items() if key != "scale" or value}
        | {"totals": [x if math.isfinite(x) else None for x in one.totals]}
        for metric, one in scores.items()
    }


def scores_from_json(scores: Mapping[str, Any]) -> dict[str, RowScores]:
    return {
        metric: RowScores(**one | {"totals": [math.inf if x is None else x for x in one["totals"]]})
        for metric, one in scores.items()
    }


@dataclass(frozen=True)
class HeldoutScores:
    """What a manifest says about its weights. Both mappings are by metric."""

    metric: str = LOSS  # It selects the best version.
    scores: dict[str, RowScores] = field(default_factory=dict)
    start: dict[str, RowScores] = field(default_factory=dict)  # Before the run's first step.
