# SPDX-License-Identifier: Apache-2.0
"""Curves in bounded memory: as a run grows, each point stands for more lines."""

from dataclasses import dataclass
from typing import Any

# A point keeps the mean of its lines, except for these.
_HIGHEST = frozenset(
    {"grad_norm", "staleness_max", "policy_lag_max", "response_len_max", "gpu_mem_bytes"}
)
_SUMMED = frozenset({"waited_s", "generated_s"})


@dataclass(slots=True)
class Point:
    since: float  # It covers the wall time from `since` to `ts`.
    ts: float
    step: float
    work: float  # The tokens that the island has trained so far, including repeated ones.
    values: dict[str, float]
    gap: bool = False  # Data is missing before it.
    lines: int = 1

    def absorb(self, later: "Point") -> None:
        self.ts, self.step, self.work = later.ts, later.step, later.work
        self.lines += later.lines
        values, share = self.values, later.lines / self.lines
        for name, value in later.values.items():
            old = values.get(name)
            if old is None:
                values[name] = value
            elif name in _HIGHEST:
                values[name] = max(old, value)
            else:
                values[name] = old + (value if name in _SUMMED else (value - old) * share)


class Series:
    def __init__(self, points_max: int) -> None:
        self.points: list[Point] = []
        self._points_max = points_max
        self._lines_per_point = 1

    def add(self, point: Point) -> None:
        points = self.points
        if points and not point.gap and points[-1].lines < self._lines_per_point:
            points[-1].absorb(point)
            return
        points.append(point)
        if len(points) > self._points_max:
            self._halve()

    def _halve(self) -> None:
        """Merges neighbours, but not across a gap unless gaps alone would fill the series."""
        crowded = sum(point.gap for point in self.points) > self._points_max // 3
        merged: list[Point] = []
        is_single = False
        for point in self.points:
            if is_single and (crowded or not point.gap):
                merged[-1].absorb(point)
                merged[-1].gap |= point.gap
                is_single = False
            else:
                merged.append(point)
                is_single = True
        self.points = merged
        # Merges that gaps have forced do not make later points coarser.
        lines = sum(point.lines for point in merged)
        self._lines_per_point = max(self._lines_per_point, round(lines / len(merged)))

    def columns(self) -> dict[str, Any]:
        """For the page: one list for each quantity, with None where it is unknown."""
        points = self.points
        names = dict.fromkeys(name for point in points for name in point.values)
        return {
            "since": [round(point.since, 3) for point in points],
            "ts": [round(point.ts, 3) for point in points],
            "step": [point.step for point in points],
            "work": [point.work for point in points],
            "gaps": [index for index, point in enumerate(points) if point.gap],
            "values": {
                name: [_short(point.values.get(name)) for point in points] for name in names
            },
        }


def _short(value: float | None) -> float | None:
    return None if value is None else float(f"{value:.5g}")
