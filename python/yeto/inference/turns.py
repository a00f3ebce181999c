# SPDX-License-Identifier: Apache-2.0
"""Which turns of the conversations with tools `yeto eval` asks."""

import heapq
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from yeto.inference.questions import digest
from yeto.json_text import parse_json
from yeto.text.conversation import trained_turns


class VisitedRow(NamedTuple):
    json: str  # Normalised.
    session: int  # Its held-out key, which the parts of a converted session share.


@dataclass(frozen=True, order=True)
class Turn:
    """An assistant message of a normalised row. Turns sort in the order of the data."""

    row_number: int
    index: int  # Of the message.
    place: str = field(compare=False)
    row: dict[str, Any] = field(compare=False)


@dataclass(frozen=True)
class TurnSample:
    turns: list[Turn] = field(default_factory=list)
    total: int = 0  # Of the trained turns, sampled or not.
    places: frozenset[str] = frozenset()  # Of the rows that they come from.

    def sessions(self, rows: Mapping[str, VisitedRow]) -> dict[str, int]:
        """By the place of the row. Empty if no session has several turns to ask."""
        sessions = {place: row.session for place, row in rows.items()}
        return sessions if self.total > len({sessions[place] for place in self.places}) else {}


def _has_calls(row: VisitedRow) -> bool:
    if '"tool_calls"' not in row.json:  # Most data needs no parsing.
        return False
    return any(one.get("tool_calls") for one in parse_json(row.json).get("messages", ()))


def sample_turns(rows: Mapping[str, VisitedRow], size: int, seed: int, train_on: str) -> TurnSample:
    """`rows` are by place, and a `size` of 0 takes all turns. The sample is uniform and depends
    only on the seed and the rows' content, so a local model and a server get the same. It is empty
    if no row has a call."""
    if not any(map(_has_calls, rows.values())):
        return TurnSample()
    ranked: list[tuple[bytes, Turn]] = []
    for number, (place, (row_json, _)) in enumerate(rows.items()):
        row, content = parse_json(row_json), digest(row_json)
        messages = row.get("messages", ())
        if row.get("tools") or any(one.get("tool_calls") for one in messages):
            indices = (index for index in trained_turns(messages, train_on) if index > 0)
            ranked += [(digest(seed, content, i), Turn(number, i, place, row)) for i in indices]
    turns = sorted(turn for _, turn in heapq.nsmallest(size or len(ranked), ranked))
    return TurnSample(turns, len(ranked), frozenset(turn.place for _, turn in ranked))
