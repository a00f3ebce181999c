# SPDX-License-Identifier: Apache-2.0
"""What the images of a run have in common. matplotlib is optional, and imported on first use."""

import io
from collections.abc import Sequence
from itertools import accumulate
from typing import TYPE_CHECKING

from yeto.report._output_file import IMAGE_MARK

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

Point = tuple[float, float]

# These hues stay distinct for red-green color-blind readers.
PALETTE = ("#2f6fde", "#e0762c", "#1c9a7c", "#b0469c", "#c29a12", "#5a68c8", "#c8443c", "#3f9fc4")
INK, SOFT = "#1d2330", "#667085"
_SMOOTH_SHARE = 0.06
_SMOOTH_MIN_POINTS = 24


def new_figure(title: str, x_label: str, heights: dict[str, float]) -> "Figure":
    """One chart below the other, for each label of a y axis. Heights are in inches."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(12, sum(heights.values())), layout="constrained")
    figure.subplots(len(heights), sharex=True, height_ratios=list(heights.values()))
    for axes, label in zip(figure.axes, heights, strict=True):
        axes.set_ylabel(label)
        axes.grid(axis="y", alpha=0.3)
        axes.spines[["top", "right"]].set_visible(False)
    figure.axes[0].set_title(title, loc="left")
    figure.axes[-1].set_xlabel(x_label)
    return figure


def draw_curve(axes: "Axes", points: list[Point], color: str, label: str = "") -> None:
    """The smoothed values over a thin line of the raw ones."""
    if points:
        marker = "o" if len(points) == 1 else ""
        axes.plot(*zip(*points, strict=True), color=color, linewidth=1, alpha=0.28)
        axes.plot(*zip(*smooth(points), strict=True), color=color, marker=marker, label=label)


def draw_scores(axes: "Axes", points: Sequence[Point], label: str) -> None:
    """Held-out scores, of which the first and the last show their value."""
    if points:
        axes.plot(*zip(*points, strict=True), "D", color=INK, label=label)
        for point in {points[0], points[-1]}:
            axes.annotate(f"{point[1]:.3f}", point, (0, 8), textcoords="offset points", ha="center")


def png_of(figure: "Figure") -> bytes:
    out = io.BytesIO()
    figure.savefig(out, format="png", dpi=120, metadata={"Software": IMAGE_MARK})
    return out.getvalue()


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
