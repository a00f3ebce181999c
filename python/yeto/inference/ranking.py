# SPDX-License-Identifier: Apache-2.0
"""Orders models by one metric, and names a winner only if the intervals support it."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from yeto.rl.scoring.intervals import Estimate, Metric

Better = Literal["higher", "lower"] | None
# The metric of a model, beside that of another if one is named. All pairs have the same rows.
Pairing = Callable[[str, str | None], Metric]


@dataclass(frozen=True)
class Standing:
    model: str
    score: Estimate
    differences: dict[str, Estimate | None]  # Its score minus that of each other model.


@dataclass(frozen=True)
class Ranking:
    """Of models whose scores have one scale."""

    metric: str
    better: Better  # With None, the models keep their order.
    rows: int | None
    sessions: int | None
    turns: int | None
    winner: str | None
    models: list[Standing]  # The best is first.


def rank(name: str, better: Better, models: Sequence[str], pair: Pairing) -> Ranking:
    standings = []
    for model in models:
        differences = {other: pair(model, other).difference for other in models if other != model}
        standings.append(Standing(model, pair(model, None).result, differences))
    if better:
        standings.sort(key=lambda one: one.score.value, reverse=better == "higher")
    best, size = standings[0], pair(models[0], None)
    wins = better and len(models) > 1 and all(map(excludes_zero, best.differences.values()))
    winner = best.model if wins else None
    return Ranking(name, better, size.rows, size.sessions, size.turns, winner, standings)


def excludes_zero(difference: Estimate | None) -> bool:
    if difference is None or difference.low is None or difference.high is None:
        return False
    return not difference.low <= 0 <= difference.high
