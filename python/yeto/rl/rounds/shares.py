# SPDX-License-Identifier: Apache-2.0
"""Which rounds a trainer island makes with --rl-sync-mode async.

Each island has a share of the prompts, and makes its rounds in order. It then takes over those of
absent islands, or the last ones of a slower island. The syncer's note says what each island has
trained, and which round it makes now. An island's claim reaches from there up to the next round
that is trained or claimed. If two islands choose the same round at once, it is trained twice.
"""

import json
import math
from collections.abc import Iterator, Mapping
from itertools import pairwise
from typing import Any, NamedTuple, cast

from yeto._reports import StepReport
from yeto.learner.data.feed import Ranges
from yeto.learner.exchange.boundary import Boundary

_SHARE = 1 << 32  # Round k of island s has the number s * _SHARE + k.


class _Entry(NamedTuple):
    """What the note says of an island."""

    now: int | None
    trained: list[tuple[int, int]] = []
    pushed: list[tuple[int, int]] = []  # Only these count if the island is lost.
    round_s: float = 0.0


class Shares:
    """For rank 0."""

    def __init__(self, seat: int, seats: int, rounds_each: int, covers_epochs: bool) -> None:
        """Unless `covers_epochs`, a place that nobody has ever taken adds no rounds to the run."""
        self._covers_epochs = covers_epochs
        self.left = rounds_each  # The rounds that it has claimed, from the next one on.
        self.progress = 0.0  # Of all islands.
        self._seat, self._seats, self._rounds_each = seat, seats, rounds_each
        self._next = seat * _SHARE
        self._trained = Ranges()
        self._pushed: list[tuple[int, int]] = []
        self._round_s = 0.0
        self._entries: dict[int, _Entry] = {}
        self._seen_s: dict[int, float] = {}  # How long others have been seen at their rounds.

    @property
    def next_round(self) -> tuple[int, int]:
        """The island whose share it is in, and its index there."""
        return divmod(self._next, _SHARE)

    def state(self) -> dict[str, Any]:
        return {"next_round": self._next, "trained_rounds": self._trained.pairs}

    def restore(self, facts: Mapping[str, Any], rounds: int) -> None:
        """Without these keys, the island has trained only its own first `rounds`."""
        first = self._seat * _SHARE
        self._next = facts.get("next_round", first + rounds)
        self._trained = Ranges(facts.get("trained_rounds", [(first, self._next)]))
        self._pushed = self._trained.pairs[:]

    def count_round(self, seconds: float, is_pushed: bool) -> None:
        self._trained.add(self._next, self._next + 1)
        self._next += 1
        self._round_s = seconds
        self._seen_s = {number: seen + seconds for number, seen in self._seen_s.items()}
        if is_pushed:
            self._pushed = self._trained.pairs[:]

    def plan(self, report: StepReport, boundary: Boundary) -> bool:
        """Between rounds. Returns whether the next one is elsewhere than after the last."""
        note = report.note if report.note and report.note.term else None
        if note:
            stored = json.loads(note.text or "{}").get("shares", {})
            self._entries = {int(seat): _Entry(*entry) for seat, entry in stored.items()}
        trained, paces = Ranges(self._trained.pairs), dict[int, float]()
        for seat in set(range(self._seats)) - {self._seat}:
            entry = self._entries.get(seat, _Entry(seat * _SHARE))
            is_live = seat in report.live or not note
            for begin, end in entry.trained if is_live else entry.pushed:
                trained.add(begin, end)
            if is_live and entry.now is not None:
                # An island that has stalled or ended early is slower than its last round says.
                paces[entry.now] = max(entry.round_s, self._seen_s.get(entry.now, 0.0))
        self._seen_s = {number: self._seen_s.get(number, 0.0) for number in paces}
        stretches = dict(self._stretches(trained, {*paces, self._next}))
        self.progress = 1 - sum(stretches.values()) / (self._seats * self._rounds_each)
        before = self._next
        self.left = 0 if before in paces else stretches.get(before, 0)
        if not self.left and note and not report.draining:
            shares = range(self._seats) if self._covers_epochs else {*self._entries, *report.live}
            self._claim({k: n for k, n in stretches.items() if k // _SHARE in shares}, paces)
        if note:
            now = self._next if self.left else None
            self._entries[self._seat] = _Entry(
                now, self._trained.pairs, self._pushed, self._round_s
            )
            text = json.dumps({"shares": self._entries})
            cast(Any, boundary).write_note(note.term, note.revision + 1, False, text)
        return self._next != before

    def _stretches(self, trained: Ranges, starts: set[int]) -> Iterator[tuple[int, int]]:
        """The first round and the length of each stretch of untrained rounds."""
        edges = starts.union(*trained.pairs)
        for share in range(self._seats):
            edges |= {share * _SHARE, share * _SHARE + self._rounds_each}
        for first, end in pairwise(sorted(edges)):
            is_trained = any(begin <= first < stop for begin, stop in trained.pairs)
            if first % _SHARE < self._rounds_each and not is_trained:
                yield first, end - first

    def _claim(self, stretches: dict[int, int], paces: dict[int, float]) -> None:
        """`paces` has the seconds per round of the islands that work on a stretch."""
        if free := [first for first in stretches if first not in paces]:
            self._next = min(free, key=lambda first: first // _SHARE != self._seat)
            self.left = stretches[self._next]
            return
        own = self._round_s or max(paces.values(), default=0) or 1.0
        speeds = {first: own / (paces[first] or own) for first in stretches}  # Its own is 1.
        fair = _rounds_worth_taking(sum(stretches.values()), sum(speeds.values()))
        counts = {
            first: min(_rounds_worth_taking(length, speeds[first]), fair, length - 1)
            for first, length in stretches.items()
        }
        # From the island that would finish last.
        if offers := [first for first in stretches if counts[first] > 0]:
            first = max(offers, key=lambda first: stretches[first] / speeds[first])
            self.left = counts[first]
            self._next = first + stretches[first] - self.left


def _rounds_worth_taking(rounds: int, their_speed: float) -> int:
    """The most that an island of speed 1 finishes before the others would finish the first."""
    return math.ceil((rounds + 1) / (1 + their_speed)) - 1
