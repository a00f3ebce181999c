# SPDX-License-Identifier: Apache-2.0
"""The answer of `yeto compare -o json`, as dataclasses. docs/guide/comparing.md has its fields."""

from __future__ import annotations

from dataclasses import dataclass, fields
from html import escape
from typing import Literal

from yeto.api.command import Json
from yeto.terminal import show_controls


@dataclass(frozen=True)
class ComparedRun:
    """One row of the table. None is unknown, and so is a score that is not finite."""

    name: str
    folder: str
    state: str
    finished_early: bool  # By --early-stop; its state is then STOPPED.
    exit: int | None
    spent_usd: float | None
    seconds: float | None
    metric: str | None  # Lower is better for "loss", and higher for all others.
    score: float | None
    start: float | None  # The score before training.
    difference: float | None  # Its score minus the best run's.
    interval: list[float] | None  # The two ends of that difference's 95 % interval.
    verdict: str
    worse_than_start: bool
    version: Literal["best", "last"] | None  # Which one was delivered.
    step: int | None  # Of that version; in RL, the round.
    settings: dict[str, str | None]  # Those that differ, by flag without dashes.


@dataclass(frozen=True, repr=False)
class Comparison:
    """It prints as the table of `yeto compare`, also in a notebook."""

    runs: list[ComparedRun]  # Ranked ones come first, from the best to the worst.
    best: ComparedRun | None
    conclusion: str
    notes: list[str]
    _text: str
    _columns: dict[str, list[str]]  # The cells, by title.

    @classmethod
    def from_json(cls, answer: Json) -> Comparison:
        names = [one.name for one in fields(ComparedRun)]
        runs = [ComparedRun(*(run[name] for name in names)) for run in answer["runs"]]
        best = next((run for run in runs if run.verdict == "best"), None)
        columns = {column["title"]: column["cells"] for column in answer["columns"]}
        return cls(runs, best, answer["conclusion"], answer["notes"], answer["text"], columns)

    def __repr__(self) -> str:
        return show_controls(self._text.rstrip())

    def _repr_html_(self) -> str:
        def each(tag: str, texts: list[str]) -> str:
            # Jupyter would set the text between two dollar signs as a formula.
            cells = (escape(text).replace("$", "<span>$</span>") for text in texts)
            return "".join(f"<{tag}>{cell}</{tag}>" for cell in cells)

        rows = [each("th", [*self._columns])]
        rows += [each("td", [*row]) for row in zip(*self._columns.values(), strict=True)]
        table = "".join(f"<tr>{row}</tr>" for row in rows)
        return f"<table>{table}</table>{each('p', [self.conclusion, *self.notes])}"
