# SPDX-License-Identifier: Apache-2.0
"""The charts of an RL run: reward, response length and policy lag over its rounds."""

import math
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from yeto.report.chart import PALETTE, Point, draw_curve, draw_scores, new_figure

if TYPE_CHECKING:
    from matplotlib.figure import Figure

Row = Mapping[str, Any]


class Rewards(NamedTuple):
    rounds: dict[int, Row]
    scores: dict[int, Row]  # Held-out ones, by policy version.


def load_rewards(metrics: Iterable[Row]) -> Rewards | None:
    """Of the trainer's metrics. None if they hold no round and no evaluation of an RL run."""
    rounds: dict[int, Row] = {}
    scores: dict[int, Row] = {}
    for row in metrics:
        if isinstance(row.get("rl"), dict) and isinstance(step := row.get("step"), int):
            # After a restart from a snapshot, the later rounds are trained again.
            while rounds and next(reversed(rounds)) >= step:
                scores.pop(rounds.popitem()[0], None)
            rounds[step] = row["rl"]
        elif row.get("event") == "rl_eval" and isinstance(row.get("version"), int):
            scores[row["version"]] = row
    return Rewards(rounds, scores) if rounds or scores else None


def reward_figure(rewards: Rewards) -> "Figure":
    heights = {"reward": 5, "response length (tokens)": 2.5, "policy lag (rounds)": 2.5}
    figure = new_figure("Reward over rounds", "round", heights)
    for axes, key in zip(figure.axes, ("reward", "response_len", "policy_lag"), strict=True):
        draw_curve(axes, _points(rewards.rounds, key), PALETTE[0], "mean of the round's samples")
    top = figure.axes[0]
    draw_scores(top, _points(rewards.scores, "reward"), "held-out reward")
    top.locator_params("x", integer=True)
    if top.lines:
        top.legend(loc="lower right")
    return figure


def _points(rows: Mapping[int, Row], key: str) -> list[Point]:
    values = ((x, rows[x].get(key)) for x in sorted(rows))
    return [(x, y) for x, y in values if isinstance(y, int | float) and math.isfinite(y)]
