# SPDX-License-Identifier: Apache-2.0
"""Lays out a line chart as shapes in pixel coordinates, with the origin at the top left."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

Point = tuple[float, float]

# These hues stay distinct for red-green color-blind readers, on light and dark backgrounds.
PALETTE = ("#2f6fde", "#e0762c", "#1c9a7c", "#b0469c", "#c29a12", "#5a68c8", "#c8443c", "#3f9fc4")
INK, SOFT, GRID = "#1d2330", "#667085", "#e4e7ec"
WIDTH = 960
LEFT, RIGHT, TOP = 68, WIDTH - 24, 32
_DRAWN_POINTS_MAX = 1500
_LEGEND_ROWS = 12
_SMOOTH_SHARE = 0.06
_SMOOTH_MIN_POINTS = 24


@dataclass(frozen=True)
class Line:
    points: Sequence[Point]
    color: str
    width: float = 1
    opacity: float = 1
    dashes: tuple[float, ...] = ()  # lengths of dash and gap
    tooltip: str = ""


@dataclass(frozen=True)
class Text:
    at: Point  # on the baseline
    text: str
    color: str = SOFT
    size: float = 12
    anchor: str = "start"  # start, middle or end
    tooltip: str = ""


@dataclass(frozen=True)
class Marker:
    at: Point
    color: str
    radius: float = 4
    diamond: bool = False
    hover_only: bool = False  # shown under the mouse pointer on a page, and never in an image
    tooltip: str = ""


Shape = Line | Text | Marker


class Chart:
    """Axes from 0 to `x_max` and over `y_range`. Shapes that are added later are drawn on top."""

    def __init__(
        self,
        labels: tuple[str, str],
        x_max: float,
        y_range: tuple[float, float],
        height: int = 520,
        whole_x: bool = False,
    ) -> None:
        """`labels` name the x axis and the y axis. With `whole_x`, x has no fractional ticks."""
        self.x_max, (self.low, self.high) = x_max, y_range
        self.label, self.height, self.bottom = labels[1], height, height - 52
        self.shapes: list[Shape] = [
            Text((LEFT, TOP - 14), self.label, INK, 13),
            Text(((LEFT + RIGHT) / 2, self.bottom + 42), labels[0], size=13, anchor="middle"),
        ]
        for value in ticks(self.low, self.high, max(2, height // 80)):
            _, y = self.pixel((0, value))
            self.shapes.append(Line([(LEFT, y), (RIGHT, y)], GRID))
            self.shapes.append(Text((LEFT - 10, y + 4), f"{value:g}", anchor="end"))
        for value in ticks(0, x_max, 8):
            if whole_x and not round(value, 6).is_integer():
                continue
            x, _ = self.pixel((value, 0))
            self.shapes.append(Text((x, self.bottom + 20), short(value), anchor="middle"))
        self.shapes.append(Line([(LEFT, self.bottom), (RIGHT, self.bottom)], SOFT))

    def pixel(self, point: Point) -> Point:
        """Converts data coordinates to pixels."""
        return (
            LEFT + (RIGHT - LEFT) * point[0] / self.x_max,
            TOP + (self.bottom - TOP) * (self.high - point[1]) / (self.high - self.low),
        )

    def plot(self, line: Line) -> None:
        """Adds a line whose points are in data coordinates."""
        self.shapes.append(replace(line, points=[self.pixel(point) for point in line.points]))

    def legend(self, entries: Sequence[tuple[str, str]]) -> None:
        """Adds (name, color) entries at the top right."""
        if len(entries) > _LEGEND_ROWS:
            more = len(entries) - _LEGEND_ROWS + 1
            entries = [*entries[: _LEGEND_ROWS - 1], (f"and {more} more", SOFT)]
        for row, (name, color) in enumerate(entries):
            self.shapes.append(Text((RIGHT - 60, TOP + 30 + 17 * row), name, color, 13, "end"))


def thin(points: list[Point]) -> list[Point]:
    """Keeps about 1500 evenly spaced points at most, always including the last."""
    if len(points) <= _DRAWN_POINTS_MAX:
        return points
    stride = -(-len(points) // _DRAWN_POINTS_MAX)
    return points[:-1:stride] + points[-1:]


def smooth(points: list[Point]) -> list[Point]:
    """A centred mean over a share of the points; short curves stay as they are."""
    if len(points) < _SMOOTH_MIN_POINTS:
        return points
    half = max(1, round(len(points) * _SMOOTH_SHARE / 2))
    sums = [0.0]
    for _, y in points:
        sums.append(sums[-1] + y)
    out = []
    for index, (x, _) in enumerate(points):
        reach = min(half, index, len(points) - 1 - index)  # the window stays centred at the ends
        low, high = index - reach, index + reach + 1
        out.append((x, (sums[high] - sums[low]) / (high - low)))
    return out


def ticks(low: float, high: float, count: int) -> list[float]:
    """Round numbers inside [low, high], about `count` of them."""
    span = high - low
    if span <= 0 or not math.isfinite(span):
        return [low]
    power = 10.0 ** math.floor(math.log10(span / count))
    step = min((m * power for m in (1, 2, 2.5, 5, 10)), key=lambda width: abs(span / width - count))
    first = math.ceil(low / step - 1e-9)
    return [k * step for k in range(first, math.floor(high / step + 1e-9) + 1)]


def short(value: float) -> str:
    """1500 → 1.5k; few letters for an axis."""
    for limit, suffix in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if abs(value) >= limit:
            return f"{value / limit:g}{suffix}"
    return f"{value:g}"
