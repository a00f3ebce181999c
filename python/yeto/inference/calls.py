# SPDX-License-Identifier: Apache-2.0
"""Compares the tool calls of an answer with those of the reference."""

import re
from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from yeto.rl.agents.call_formats import Call
from yeto.rl.agents.replies import ReplyParser, reply_in

_CALL_AS_TEXT = re.compile(r'<tool_call>|\[TOOL_CALLS\]|<function=|\{\s*"name"\s*:')


class Outcome(StrEnum):
    """What a model did at a turn. The values are those of `yeto eval --out`."""

    # The reference has calls.
    RIGHT_CALL = "right_call"
    WRONG_ARGUMENTS = "wrong_arguments"
    WRONG_TOOL = "wrong_tool"
    MALFORMED_CALL = "malformed_call"
    MISSING_CALL = "missing_call"
    # It has none.
    RIGHT_NO_CALL = "right_no_call"
    UNWANTED_CALL = "unwanted_call"

    @property
    def is_right(self) -> bool:
        return self in (Outcome.RIGHT_CALL, Outcome.RIGHT_NO_CALL)

    def scores(self) -> dict[str, bool]:
        """The metrics that this turn counts for."""
        if self in (Outcome.RIGHT_NO_CALL, Outcome.UNWANTED_CALL):
            return {"no_call_when_not_due": self.is_right}
        return {
            "call_match": self.is_right,
            "tool_match": self in (Outcome.RIGHT_CALL, Outcome.WRONG_ARGUMENTS),
            "call_parses": self not in (Outcome.MALFORMED_CALL, Outcome.MISSING_CALL),
            "call_when_due": self is not Outcome.MISSING_CALL,
        }


# A model whose calls are all wrong can pass these, so they are kept apart from the scores.
CHECKS = ("call_when_due", "no_call_when_not_due", "call_parses")


@dataclass(frozen=True)
class Action:
    """An answer as a client would act on it."""

    content: str  # Without the calls.
    calls: Sequence[Call]
    is_malformed: bool = False  # It began a call that cannot be read.

    @property
    def has_call_as_text(self) -> bool:
        return not self.calls and bool(_CALL_AS_TEXT.search(self.content))

    def outcome(self, due: Sequence[Call], is_cut: bool) -> Outcome:
        """Parallel calls may come in any order, but none may be missing or added."""
        if not (self.calls or self.is_malformed):
            return Outcome.MISSING_CALL if due else Outcome.RIGHT_NO_CALL
        if not due:
            return Outcome.UNWANTED_CALL
        if self.is_malformed or is_cut:
            return Outcome.MALFORMED_CALL
        if Counter(call.name for call in self.calls) != Counter(call.name for call in due):
            return Outcome.WRONG_TOOL
        return Outcome.RIGHT_CALL if are_same_calls(self.calls, due) else Outcome.WRONG_ARGUMENTS


def are_same_calls(first: Sequence[Call], second: Sequence[Call]) -> bool:
    return Counter(map(_comparable, first)) == Counter(map(_comparable, second))


def action_of_text(
    parser: ReplyParser, prompt: str, text: str, tools: Sequence[Mapping[str, Any]]
) -> Action:
    """Of what a local model generated after the rendered `prompt`."""
    reply = parser.parse(prompt, text, tools)
    return Action(reply.content, reply.calls, parser.begins_call(reply.content))


def action_of_message(message: Mapping[str, Any]) -> Action:
    """Of a server's message. A call in its content is only text, which no client executes."""
    if reply := reply_in({**message, "role": "assistant"}):
        return Action(reply.content, reply.calls)
    return Action("", (), is_malformed=True)


def _comparable(value: Any) -> Hashable:
    """Equal for equal JSON values: the order of keys does not count, 1.0 is 1, and true is not."""
    if isinstance(value, dict):
        return frozenset((key, _comparable(item)) for key, item in value.items())
    if isinstance(value, list | tuple):
        return "list", *map(_comparable, value)
    return isinstance(value, bool), value
