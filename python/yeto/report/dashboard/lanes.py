# SPDX-License-Identifier: Apache-2.0
"""An island's lane on the timeline: the states that it has been in."""

from collections.abc import Iterable
from typing import NamedTuple

from yeto.report.dashboard.tape import Change

_SPANS_MAX = 200


class Span(NamedTuple):
    begin: float
    end: float
    state: str  # booting, training, generating, waiting, preempted, down or silent
    reason: str


def lane(changes: Iterable[Change], end: float) -> list[Span]:
    """Beside the tape's and the journal's events, `changes` has "metric" where the island has
    reported, "generates" where its engine has the devices, "waits" where it has nothing to train,
    and "silent" where its news end."""
    spans, state, begin, reason = [], "new", 0.0, ""
    for change in (*sorted(changes, key=lambda one: one.ts), Change(end, "gone")):
        following = _following(state, change)
        if following == state:
            continue
        if state not in ("new", "ended") and change.ts > begin:
            spans.append(Span(round(begin, 3), round(change.ts, 3), state, reason))
        state, begin = following, change.ts
        reason = change.reason if state in ("preempted", "down") else ""
    if state in ("preempted", "down") and end > begin:
        spans.append(Span(round(begin, 3), round(end, 3), state, reason))
    return spans[-_SPANS_MAX:]


def _following(state: str, change: Change) -> str:
    what, works = change.what, state in ("training", "generating", "waiting", "silent")
    if what in ("rent", "intent"):
        return "booting"
    if what == "join" or (what == "metric" and state in ("new", "booting")):
        return "training"
    if what == "reclaimed" or (what == "leave" and change.reason == "preempted"):
        return "preempted"
    if state in ("preempted", "down", "ended"):
        return state
    if what in ("gone", "terminate") or change.reason in ("done", "exit 0"):
        return "ended"
    # The syncer may notice the loss of a process only while its successor boots.
    if what in ("exited", "refused") or (works and what in ("lost", "leave")):
        return "down"
    if works and state != "silent":
        return {"generates": "generating", "waits": "waiting", "silent": "silent"}.get(what, state)
    return state
