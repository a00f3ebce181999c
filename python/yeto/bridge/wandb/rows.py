# SPDX-License-Identifier: Apache-2.0
"""Turns the lines of a tape and of metrics.jsonl into rows of W&B's history.

Only numbers become values. Prompts, samples, reasons and error messages may hold secrets and are
left out. The same lines always give the same rows, which is what lets an upload continue.
"""

import hashlib
import re
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any

from yeto.json_text import Line, LineFile, parse_json

SYNCER = -1  # In place of an island's number.
TICK_S = 1e-4  # The least time between two rows of an owner.
_ISLANDS_MAX = 1024
_TIME_MAX = 1e10
# These say who or when, and make no curve.
_LEFT_OUT = {"ts", "seq", "pid", "launch", "quorum", "grace", "commit"}


@dataclass(frozen=True)
class Row:
    owner: int  # An island's number, or SYNCER.
    time: float  # Wall seconds.
    values: dict[str, float]


def step_key(owner: int) -> str:
    """The x axis of the owner's charts."""
    return "global_step" if owner == SYNCER else "local_step"


def safe_name(name: str) -> str:
    """The name itself, or a digest if it could hold a secret, as a URL or a long token does."""
    if re.fullmatch(r"[\w.,/ -]{1,100}", name) and not re.search(r"[A-Za-z0-9]{20}", name):
        return name
    return "name-" + hashlib.sha256(name.encode(errors="replace")).hexdigest()[:8]


def _is_number(value: Any) -> bool:
    return isinstance(value, float) or (isinstance(value, int) and abs(value) < 2**63)


def _is_island(value: Any) -> bool:
    return type(value) is int and 0 <= value < _ISLANDS_MAX


def _numbers(prefix: str, line: Line) -> dict[str, float]:
    out: dict[str, float] = {}
    for key, value in line.items():
        name = f"{prefix}/{safe_name(key).replace('.', '_')}"  # For W&B a dot means nesting.
        if isinstance(value, dict):
            out |= _numbers(name, value)
        elif _is_number(value) and key not in _LEFT_OUT:
            out[name] = int(value) if isinstance(value, bool) else value
    return out


def _objects(line: Line, key: str) -> list[Line]:
    items = line.get(key)
    return [one for one in items if isinstance(one, dict)] if isinstance(items, list) else []


def _round_figures(line: Line) -> Line:
    """What the lists and times of a round say in numbers."""
    lists = ("expected", "responded", "dropped", "carried")
    out: Line = {key: len(line[key]) for key in lists if isinstance(line.get(key), list)}
    for name, end in (("duration_s", "commit"), ("quorum_s", "quorum")):
        if _is_number(line.get("launch")) and _is_number(line.get(end)):
            out[name] = line[end] - line["launch"]
    for key, field in (("weights", "weight"), ("norms", "norm"), ("tokens", "tokens")):
        pushes = [one for one in _objects(line, key) if _is_island(one.get("seat"))]
        out[key] = {f"island-{one['seat']}": one.get(field) for one in pushes}
    return out


class RowReader:
    """Follows a run's files. Without a folder of islands, their metrics come from the tape."""

    def __init__(self, tape: Path, islands: Path | None) -> None:
        self._tape = tape
        self._islands = islands
        self._files: dict[Path, LineFile] = {}
        self._unread: dict[Path, deque[Line]] = defaultdict(deque)
        self._steps: dict[int, float] = defaultdict(int)
        self._times: dict[int, float] = defaultdict(float)
        self._events: Counter[str] = Counter()

    @property
    def damaged(self) -> int:
        """Lines that were skipped."""
        return sum(file.damaged for file in self._files.values())

    def read(self) -> Iterator[Row]:
        """The rows of the lines that were completed since the last call."""
        for line in self._new_lines(self._tape):
            yield from self._tape_rows(line)
        for path in sorted(self._islands.glob("*/metrics.jsonl")) if self._islands else ():
            if path.parent.name.isdecimal():
                for line in self._new_lines(path):
                    yield from self._island_rows(int(path.parent.name), line)

    def _new_lines(self, path: Path) -> Iterator[Line]:
        lines = self._unread[path]  # A caller may stop within a piece of the file.

        def take(line: Line) -> None:
            if not 0 < line["ts"] < _TIME_MAX:
                raise ValueError("not a time")
            lines.append(line)

        file = self._files.setdefault(path, LineFile(path, parse_json))
        for _ in chain(file.read(take), [None]):
            while lines:
                yield lines.popleft()

    def _row(self, owner: int, line: Line, values: dict[str, float], step: Any = None) -> Row:
        """A row without a step of its own has that of the row before."""
        if _is_number(step):
            self._steps[owner] = step
        self._times[owner] = max(line["ts"], round(self._times[owner] + TICK_S, 6))
        return Row(owner, self._times[owner], values | {step_key(owner): self._steps[owner]})

    def _tape_rows(self, line: Line) -> Iterator[Row]:
        event = safe_name(str(line.get("event")))
        if event == "metric":
            data = line.get("data")
            if not self._islands and _is_island(line.get("seat")) and isinstance(data, dict):
                yield from self._island_rows(line["seat"], data | {"ts": line["ts"]})
        elif event != "data":  # Those are positions in the sample order.
            step = line.get("global_step") if event == "run" else None
            if event == "round":
                line |= _round_figures(line)
                step = line.get("round") if line.get("committed") else None
            self._events[event] += 1
            values = _numbers(event, line | {"count": self._events[event]})
            yield self._row(SYNCER, line, values, step)

    def _island_rows(self, island: int, line: Line) -> Iterator[Row]:
        event = safe_name(str(line.get("event", "train")))
        rl = line.pop("rl", None)
        values = _numbers(event, line) | (_numbers("rl", rl) if isinstance(rl, dict) else {})
        step_field = {"train": "step", "resume": "from_step", "rl_eval": "version"}.get(event, "")
        if values:
            yield self._row(island, line, values, line.get(step_field))
        # A rollout island writes no metrics. Its trainer reports on it.
        for worker in _objects(line, "workers"):
            named = re.fullmatch(r"island-([0-9]{1,3})", str(worker.get("name")))
            if named and int(named[1]) != island:
                state = worker | {"waiting": bool(worker.get("waiting_for"))}
                yield self._row(int(named[1]), line, _numbers("rollout", state), line.get("round"))
