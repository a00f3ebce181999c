# SPDX-License-Identifier: Apache-2.0
"""The charts of an RL run: reward, response length and policy lag over its rounds."""

import math
from collections.abc import Iterable, Mapping
from typing import Any

from yeto.report.chart import INK, PALETTE, WIDTH, Chart, Line, Marker, Point, Text, smooth, thin
from yeto.report.output import Fact, Report

Row = Mapping[str, Any]


def reward_report(metrics: Iterable[Row]) -> Report | None:
    """Of the trainer's metrics. None if they hold no round and no evaluation of an RL run."""
    rounds: dict[int, Row] = {}
    scores: dict[int, Row] = {}  # By policy version.
    for row in metrics:
        if isinstance(row.get("rl"), dict) and isinstance(step := row.get("step"), int):
            # After a restart from a snapshot, the later rounds are trained again.
            while rounds and next(reversed(rounds)) >= step:
                scores.pop(rounds.popitem()[0], None)
            rounds[step] = row["rl"]
        elif row.get("event") == "rl_eval" and isinstance(row.get("version"), int):
            scores[row["version"]] = row
    if not rounds and not scores:
        return None
    x_max = 1.02 * max(1, *rounds, *scores)
    rewards, heldout = _points(rounds, "reward"), _points(scores, "reward")
    chart = _chart("reward", rewards, x_max, 420, heldout)
    for version, reward in heldout:
        x, y = chart.pixel((version, reward))
        tooltip = f"held-out reward after {version} rounds: {reward:.4f}"
        chart.shapes.append(Marker((x, y), INK, 6, True, tooltip=tooltip))
        if version in (heldout[0][0], heldout[-1][0]):
            anchor, shift = ("end", -12) if x > WIDTH / 2 else ("start", 12)
            chart.shapes.append(Text((x + shift, y - 9), f"{reward:.3f}", INK, 14, anchor))
    return Report(
        "Reward over rounds",
        [
            chart,
            _chart("response length (tokens)", _points(rounds, "response_len"), x_max, 200),
            _chart("policy lag (rounds)", _points(rounds, "policy_lag"), x_max, 200),
        ],
        "Lines: means of each round's samples." + ("   ◆ held-out reward" if heldout else ""),
        "A round's reward depends on its prompts, so judge the run by the held-out reward. "
        "Hover over a chart to see values.",
        _facts(rewards, heldout, scores),
    )


def _points(rows: Mapping[int, Row], key: str) -> list[Point]:
    values = ((x, rows[x].get(key)) for x in sorted(rows))
    return [(x, y) for x, y in values if isinstance(y, int | float) and math.isfinite(y)]


def _chart(
    label: str, points: list[Point], x_max: float, height: int, others: Iterable[Point] = ()
) -> Chart:
    values = [0.0, *(y for _, y in [*points, *others])]
    margin = 0.08 * (max(values) - min(values)) or 1.0
    low = min(values) - margin if min(values) < 0 else 0.0
    chart = Chart(("round", label), x_max, (low, max(values) + margin), height, whole_x=True)
    raw, smoothed = thin(points), thin(smooth(points))
    if raw != smoothed:
        chart.plot(Line(raw, PALETTE[0], opacity=0.28))
    if points:
        chart.plot(Line(smoothed, PALETTE[0], 2.2))
    for x, y in raw:
        tooltip = f"round {x}: {label} {y:.4g}"
        at = chart.pixel((x, y))
        chart.shapes.append(Marker(at, PALETTE[0], hover_only=len(raw) > 1, tooltip=tooltip))
    return chart


def _facts(rewards: list[Point], heldout: list[Point], scores: Mapping[int, Row]) -> list[Fact]:
    facts = []
    if len(heldout) > 1:
        facts.append(Fact(f"{heldout[0][1]:.3f} → {heldout[-1][1]:.3f}", "held-out reward"))
        version, best = max(heldout[1:], key=lambda point: point[1])
        facts.append(Fact(f"{best:.3f}", f"best held-out reward, after round {version}"))
    if len(passed := _points(scores, "pass_at_k")) > 1:
        k = scores[max(scores)].get("k", "k")
        facts.append(Fact(f"{passed[0][1]:.3f} → {passed[-1][1]:.3f}", f"held-out pass@{k}"))
    if rewards:
        facts.append(Fact(f"{rewards[-1][1]:.3f}", f"reward of round {rewards[-1][0]}", PALETTE[0]))
    return facts
