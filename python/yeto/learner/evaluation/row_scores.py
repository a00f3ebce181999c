# SPDX-License-Identifier: Apache-2.0
"""Held-out scores row by row, from which paired intervals are computed. Manifests and evaluation
events carry them; see docs/formats/manifest.md and src/yeto/artifact/scores.h."""

from dataclasses import dataclass, field

LOSS = "loss"  # Lower is better. For every other metric, higher is.
ROWS_MAX = 1024  # Further rows are added to these in turn, which keeps the intervals valid.


@dataclass(frozen=True)
class RowScores:
    """One metric on the held-out rows. Rows that are not independent, such as the parts of one
    conversation, count as one."""

    rows: str  # A digest. Two scores with the same one pair up entry by entry.
    totals: list[float]  # Of the losses of a row's tokens, or the scores of its answers.
    weights: list[float]  # The number, or summed weight, of those. All are above zero.

    @property
    def mean(self) -> float:
        return sum(self.totals) / sum(self.weights)


@dataclass(frozen=True)
class HeldoutScores:
    """What a manifest says about its weights. Both mappings are by metric."""

    metric: str = LOSS  # It selects the best version.
    scores: dict[str, RowScores] = field(default_factory=dict)
    start: dict[str, RowScores] = field(default_factory=dict)  # Before the run's first step.
