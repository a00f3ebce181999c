# SPDX-License-Identifier: Apache-2.0
"""What the syncer's tape says: rounds, each island's part in them, and who came and went."""

import re
from array import array
from collections import Counter, defaultdict, deque
from collections.abc import Container
from dataclasses import dataclass, field

from yeto.report.dashboard.island import IslandHistory
from yeto.report.dashboard.lines import Line, island_id, number, required, text
from yeto.report.dashboard.series import Point, Series

_ROUNDS_SHOWN, _POINTS_MAX, _CHANGES_MAX, _REASONS_MAX = 200, 600, 200, 32
_ROUNDS_UNDONE_MAX = 4096  # A restarted syncer cannot take back older ones from the sums.


@dataclass
class Round:
    ts: float
    round: float
    fragment: float
    committed: bool
    seconds: float | None
    reason: str
    merged: list[int]
    missing: list[int]  # They were asked, and the round closed without them.
    notes: dict[int, str]  # What became of a push that was late or invalid.
    rolled_back: bool = False


@dataclass(frozen=True)
class Change:
    """Something that happened to an island, on the tape or in the controller's journal."""

    ts: float
    what: str
    reason: str = ""


@dataclass
class Part:
    """Of one island in the committed rounds."""

    asked: int = 0
    merged: int = 0
    weight: float = 0


@dataclass(frozen=True, slots=True)
class _Commit:
    fragment: int
    version: float
    asked: "array[int]"
    merged: "array[int]"
    weighted: "array[int]"
    weights: "array[float]"


@dataclass
class TapeHistory:
    with_file: Container[int]  # The metrics of these islands are read from their own files.
    points_max: int
    islands: dict[int, IslandHistory] = field(default_factory=dict)
    rounds: deque[Round] = field(default_factory=lambda: deque(maxlen=_ROUNDS_SHOWN))
    series: Series = field(default_factory=lambda: Series(_POINTS_MAX))
    parts: defaultdict[int, Part] = field(default_factory=lambda: defaultdict(Part))
    changes: dict[int, deque[Change]] = field(default_factory=dict)
    reasons: Counter[str] = field(default_factory=Counter)
    commits: int = 0
    checkpoint_error: str = ""  # Empty once a later checkpoint has succeeded.
    ts: float = 0
    _commits: deque[_Commit] = field(default_factory=lambda: deque(maxlen=_ROUNDS_UNDONE_MAX))
    _restarted: bool = False

    def take(self, line: Line) -> None:
        """Raises ValueError or another built-in error if the line is not a valid event."""
        event, ts = line["event"], required(line["ts"])
        if event == "metric":
            seat = island_id(line["seat"])
            if seat not in self.with_file and line["data"] is not None:
                if seat not in self.islands:
                    self.islands[seat] = IslandHistory(self.points_max)
                self.islands[seat].take({"ts": ts, **line["data"]})
        elif event == "round":
            self._take_round(line, ts)
        elif event in ("join", "leave", "lost"):
            changes = self.changes.setdefault(island_id(line["seat"]), deque(maxlen=_CHANGES_MAX))
            changes.append(Change(ts, event, text(line.get("reason"))))
        elif event == "late":
            self._take_late(line)
        elif event == "checkpoint":
            self.checkpoint_error = "" if line["ok"] else text(line.get("error")) or "no reason"
        elif event == "run":
            self._roll_back([required(version) for version in line.get("versions") or ()])
        self.ts = ts

    def _take_round(self, line: Line, ts: float) -> None:
        asked = array("H", map(island_id, line.get("expected") or ()))
        merged = array("H", map(island_id, line.get("responded") or ()))
        weights = line.get("weights") or ()
        commit = _Commit(
            island_id(line["fragment"]),
            required(line["version"]),
            asked,
            merged,
            array("H", [island_id(one["seat"]) for one in weights]),
            array("d", [required(one["weight"]) for one in weights]),
        )
        notes = {
            island_id(one["seat"]): f"dropped: {text(one.get('reason'), 100)}"
            for one in line.get("dropped") or ()
        }
        launch, end = number(line.get("launch")), number(line.get("commit"))
        seconds = None if launch is None or end is None else end - launch
        found = Round(
            ts, required(line["round"]), commit.fragment, line["committed"] is True, seconds,
            text(line.get("reason")), merged.tolist(), sorted({*asked} - {*merged}), notes,
        )  # fmt: skip
        self.rounds.append(found)
        # "grace of 0.213 s ended, 1 missing" is counted as "grace ended".
        kind = re.sub(r" of [\d.]+ s| with \d.*|, \d.*", "", found.reason)
        self.reasons[kind if kind in self.reasons or len(self.reasons) < _REASONS_MAX else ""] += 1
        if not found.committed:
            return
        self._commits.append(commit)
        self._count(commit, 1)
        values = {"participation": 100 * len(merged) / len(asked)} if asked else {}
        values |= {} if seconds is None else {"round_s": seconds}
        if (stale := number((line.get("step") or {}).get("stale_share"))) is not None:
            values["stale_share"] = 100 * stale
        self.series.add(Point(ts, ts, found.round, 0, values, self._restarted))
        self._restarted = False

    def _take_late(self, line: Line) -> None:
        fate = "merged later" if line["carried"] else f"dropped: {text(line.get('reason'), 100)}"
        for found in reversed(self.rounds):
            if found.round == line["round"]:
                found.notes[island_id(line["seat"])] = f"late, {fate}"
                return

    def _count(self, commit: _Commit, sign: int) -> None:
        parts = self.parts
        self.commits += sign
        for seat in commit.asked:
            parts[seat].asked += sign
        for seat in commit.merged:
            parts[seat].merged += sign
        for seat, weight in zip(commit.weighted, commit.weights, strict=True):
            parts[seat].weight += sign * weight

    def _roll_back(self, versions: list[float]) -> None:
        """A syncer has started from its checkpoint. Rounds that it did not hold are void."""
        void = 0
        while self._commits:
            commit = self._commits[-1]
            if commit.fragment < len(versions) and commit.version <= versions[commit.fragment]:
                break
            self._count(self._commits.pop(), -1)
            void += 1
        for found in reversed(self.rounds):
            if void and found.committed and not found.rolled_back:
                found.rolled_back, void = True, void - 1
        self._restarted = bool(self.series.points)
