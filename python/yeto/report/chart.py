# SPDX-License-Identifier: Apache-2.0
"""loss.png and reward.png, from the same data as the dashboard. matplotlib is optional."""

import io
from itertools import accumulate
from typing import TYPE_CHECKING

from yeto.report._output_file import IMAGE_MARK
from yeto.report.dashboard.native import Json

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

Point = tuple[float, float]

# These hues stay distinct for red-green color-blind readers.
PALETTE = ("#2f6fde", "#e0762c", "#1c9a7c", "#b0469c", "#c29a12", "#5a68c8", "#c8443c", "#3f9fc4")
# The charts from top to bottom, by their keys in an island's series.
_LOSS_CHARTS = {"loss": "loss", "lr": "learning rate"}
_REWARD_CHARTS = {
    "reward": "reward",
    "response_len": "response length (tokens)",
    "policy_lag": "policy lag (rounds)",
}
_LEGEND_ISLANDS_MAX = 12
_SMOOTH_SHARE = 0.06
_SMOOTH_MIN_POINTS = 24


def run_figure(run: Json) -> "Figure":
    """`run` is a document of the dashboard. Raises ImportError without matplotlib."""
    from matplotlib.figure import Figure

    is_rl = run["kind"] == "rl"
    charts = _REWARD_CHARTS if is_rl else _LOSS_CHARTS
    heights = [5] + [2] * (len(charts) - 1)
    figure = Figure(figsize=(12, sum(heights)), layout="constrained")
    figure.subplots(len(charts), sharex=True, height_ratios=heights)
    for axes, (key, label) in zip(figure.axes, charts.items(), strict=True):
        axes.set_ylabel(label)
        axes.grid(axis="y", alpha=0.3)
        axes.spines[["top", "right"]].set_visible(False)
        for island in run["islands"]:
            _draw_island(axes, island, key)
    top, bottom = figure.axes[0], figure.axes[-1]
    scores = [(one["step"], one["value"]) for one in run["evaluations"]]
    if scores:
        label = "held-out reward" if is_rl else "validation loss"
        top.plot(*zip(*scores, strict=True), "D", color="black", label=label)
        notes = dict.fromkeys([scores[0], scores[-1]], "")
        if (best := run["best"]) and (run["status"] or {}).get("delivered_best"):
            notes[best["step"], best["value"]] = "delivered: "
        for point, note in notes.items():
            text = f"{note}{point[1]:.3f}"
            top.annotate(text, point, (0, 8), textcoords="offset points", ha="center")
    top.legend(loc="lower right" if is_rl else "upper right")
    bottom.set_xlabel("round" if is_rl else "step of the island")
    bottom.locator_params("x", integer=True)
    return figure


def png_of(figure: "Figure") -> bytes:
    out = io.BytesIO()
    figure.savefig(out, format="png", dpi=120, metadata={"Software": IMAGE_MARK})
    return out.getvalue()


def _draw_island(axes: "Axes", island: Json, key: str) -> None:
    """The smoothed values over a thin line of the raw ones. No line crosses a restart or pause."""
    series, color = island["series"], PALETTE[island["id"] % len(PALETTE)]
    points = list(zip(series["step"], series["values"].get(key, ()), strict=False))
    label = f"island {island['id']}" if island["id"] < _LEGEND_ISLANDS_MAX else ""
    for begin, end in zip([0, *series["gaps"]], [*series["gaps"], None], strict=True):
        if part := [point for point in points[begin:end] if point[1] is not None]:
            marker = "o" if len(part) == 1 else ""
            axes.plot(*zip(*part, strict=True), color=color, linewidth=1, alpha=0.28)
            axes.plot(*zip(*smooth(part), strict=True), color=color, marker=marker, label=label)
            label = ""


def smooth(points: list[Point]) -> list[Point]:
    """A centred mean over a share of the points; short curves stay as they are."""
    if len(points) < _SMOOTH_MIN_POINTS:
        return points
    half = max(1, round(len(points) * _SMOOTH_SHARE / 2))
    sums = list(accumulate((y for _, y in points), initial=0.0))
    out = []
    for index, (x, _) in enumerate(points):
        reach = min(half, index, len(points) - 1 - index)  # the window stays centred at the ends
        low, high = index - reach, index + reach + 1
        out.append((x, (sums[high] - sums[low]) / (high - low)))
    return out
