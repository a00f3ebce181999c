# SPDX-License-Identifier: Apache-2.0
"""Finds the turns of a long conversation in linear time.

The exact way (`spans.py`) renders the whole conversation several times for each turn. Here it gets
an excerpt instead: the turn, with a few short messages in place of those before and after it. One
more rendering of the whole, with a mark at the end of the message before each turn, shows where the
excerpt belongs. Its result counts only if both texts are equal from that mark to the end of the
turn. Any other turn is found the exact way.
"""

import re
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from itertools import takewhile
from typing import Any

from yeto.text.conversation import THINK_CLOSE, THINK_OPEN, Message, RowRefused
from yeto.text.selftest import TOOLS
from yeto.text.shapes import Shapes
from yeto.text.spans import HEADER_END, PROMPT_END, Finder, Located, NoSpan, Piece

# Gets messages in the template's form, tools, and the indices of the messages to find.
_Locate = Callable[[list[Message], Any, tuple[int, ...]], Located]

# A conversation of so many messages is no longer than its excerpts.
_SHORT = 10
# Without calls, conversations of up to so many messages often have the same shape.
_SHARED_SHAPE_MAX = 128
_MARK = "Zq{}Xk"
_MARKS = re.compile(_MARK.format(r"(\d+)"))
_ANCHOR, _WORD = "Xk7Anchor", "Xk7Word"
_QUESTION: Message = {"role": "user", "content": _WORD}
_CALL_ID = "Xk7Call00"  # Nine letters and digits, as the strictest template wants.


class QuickFinder:
    """Gives what `finder` gives, and raises what it raises. It remembers shapes of conversations
    and of excerpts, unless `remembers` is off."""

    def __init__(self, finder: Finder, remembers: bool = True) -> None:
        self._finder = finder
        self._shapes = Shapes(self._locate_anew) if remembers else None
        self._excerpt_shapes = Shapes(finder.locate) if remembers else None

    def locate(self, messages: list[Message], tools: Any, trained: tuple[int, ...]) -> Located:
        text = self._finder.whole(messages, tools)
        has_calls = any("tool_calls" in message for message in messages)
        found = None
        if self._shapes and len(messages) <= (_SHORT if has_calls else _SHARED_SHAPE_MAX):
            found = self._shapes.transfer(text, messages, tools, trained)
        return found or self._locate_anew(messages, tools, trained, text)

    def stretches(self, messages: list[Message], tools: Any, chosen: tuple[int, ...]) -> Located:
        exact = self._finder.stretches
        return self._by_excerpts(messages, tools, chosen, None, exact, exact)

    def _locate_anew(
        self, messages: list[Message], tools: Any, trained: tuple[int, ...], text: str | None = None
    ) -> Located:
        exact = self._finder.locate
        return self._by_excerpts(messages, tools, trained, text, exact, self._locate_in_excerpt)

    def _locate_in_excerpt(
        self, messages: list[Message], tools: Any, trained: tuple[int, ...]
    ) -> Located:
        found = None
        if self._excerpt_shapes:
            text = self._finder.whole(messages, tools)
            found = self._excerpt_shapes.transfer(text, messages, tools, trained)
        return found or self._finder.locate(messages, tools, trained)

    def _by_excerpts(
        self,
        messages: list[Message],
        tools: Any,
        chosen: tuple[int, ...],
        text: str | None,
        exact: _Locate,
        in_excerpt: _Locate,
    ) -> Located:
        """`text` is the rendering of the conversation, if it is known."""
        if len(messages) <= _SHORT:
            return exact(messages, tools, chosen)
        text = text or self._finder.whole(messages, tools)
        anchors = self._anchors(text, messages, tools, chosen)
        if not anchors:
            return exact(messages, tools, chosen)
        outline = _Outline(messages)
        pieces: list[Piece] = []
        turn_end = 0
        for index in chosen:
            found = None
            if index in anchors:
                with suppress(NoSpan, RowRefused):
                    excerpt, place = outline.excerpt(index)
                    found = in_excerpt(excerpt, tools and TOOLS[:1], (place,))
                    found = _placed(found, text, anchors[index], index)
            found = found or exact(messages, tools, (index,))
            if found.pieces[0].begin < turn_end:  # The exact way says whether turns may overlap.
                return exact(messages, tools, chosen)
            turn_end = found.pieces[-1].end
            pieces += found.pieces
        if not self._follows_its_prompt(text, messages, tools, pieces):
            return exact(messages, tools, chosen)
        return Located(text, tuple(pieces))

    def _follows_its_prompt(
        self, text: str, messages: list[Message], tools: Any, pieces: list[Piece]
    ) -> bool:
        """An excerpt cannot show that a template rewrites messages far before its turn. So the
        first of the last turns that seem to follow their prompts is checked with all messages."""
        marks = (piece for piece in reversed(pieces) if piece.role in (PROMPT_END, HEADER_END))
        for first in list(takewhile(lambda mark: mark.role == PROMPT_END, marks))[-1:]:
            with suppress(RowRefused):
                prompt = self._finder.renderer.text(messages[: first.message], tools, True)
                return prompt == text[: first.begin]
        return True

    def _anchors(
        self, text: str, messages: list[Message], tools: Any, chosen: tuple[int, ...]
    ) -> dict[int, int]:
        """By turn, where in `text` the content of the message before it ends."""
        turns = {index for index in chosen if index and messages[index]["role"] == "assistant"}
        # A template may treat an empty message specially, and a mark would fill it.
        after_text = {index for index in turns if messages[index - 1]["content"].strip()}
        anchors = self._marked(text, messages, tools, turns)
        if not anchors and after_text != turns:
            return self._marked(text, messages, tools, after_text)
        return anchors

    def _marked(
        self, text: str, messages: list[Message], tools: Any, turns: Collection[int]
    ) -> dict[int, int]:
        """Empty unless the marks are all that changes in the text."""
        marked = list(messages)
        for index in turns:
            words, space = _split_end(messages[index - 1]["content"])
            marked[index - 1] = messages[index - 1] | {
                "content": words + _MARK.format(index) + space
            }
        try:
            parts = _MARKS.split(self._finder.whole(marked, tools))
        except RowRefused:
            return {}
        between, numbers = parts[::2], parts[1::2]
        if "".join(between) != text or len(set(numbers)) < len(numbers):
            return {}
        anchors, place = {}, 0
        for before, number in zip(between, numbers, strict=False):
            place += len(before)
            anchors[int(number)] = place
        return anchors


def _placed(excerpt: Located, text: str, anchor: int, index: int) -> Located | None:
    """The turn of an excerpt as message `index` of the whole `text`; None if the texts differ."""
    start = excerpt.text.find(_ANCHOR) + len(_ANCHOR)
    if not len(_ANCHOR) <= start <= excerpt.pieces[0].begin:
        return None
    if not text.startswith(excerpt.text[start : excerpt.pieces[-1].end], anchor):
        return None
    shift = anchor - start
    pieces = (
        replace(piece, begin=piece.begin + shift, end=piece.end + shift, message=index)
        for piece in excerpt.pieces
    )
    return Located(text, tuple(pieces))


class _Outline:
    """Short messages that stand for the rest of a conversation. They keep what templates ask about:
    the neighbours of a turn, and whether a question, an answer or a call comes later."""

    def __init__(self, messages: list[Message]) -> None:
        self._messages = messages
        turns = [index for index, message in enumerate(messages) if message["role"] == "assistant"]
        # A round is a turn and the messages up to the next. This has the end of each.
        self._ends = dict(zip(turns, [*turns[1:], len(messages)], strict=True))
        self._last_of_kind: dict[Any, int] = {}
        for turn, end in self._ends.items():
            roles = frozenset(message["role"] for message in messages[turn:end])
            self._last_of_kind["tool_calls" in messages[turn], roles] = turn
        self._later = {
            turn: self._short_round(turn) for turn in sorted(self._last_of_kind.values())
        }
        # By turn, the earlier one since the last question that has the most for a template to hide.
        self._fullest: dict[int, Message] = {}
        fullest: Message | None = None
        for index, message in enumerate(messages):
            if message["role"] == "user":
                fullest = None
            elif message["role"] == "assistant":
                if fullest:
                    self._fullest[index] = fullest
                fullest = max(message, fullest or message, key=_fullness)

    def excerpt(self, turn: int) -> tuple[list[Message], int]:
        """Its messages, and the index of the turn among them."""
        before = self._before(turn)
        return [*before, self._messages[turn], *self._after(turn)], len(before)

    def _before(self, turn: int) -> list[Message]:
        """Ends with the message before the turn, whose content ends with the anchor."""
        first, previous = self._messages[0], self._messages[turn - 1]
        anchored = previous | {"content": _ANCHOR + _split_end(previous["content"])[1]}
        if turn == 1:
            return [anchored]
        out = [_short(first)] if first["role"] in ("system", "developer") else []
        if previous["role"] == "user":
            return [*out, anchored]
        out.append(_QUESTION)
        if previous["role"] == "tool":
            caller = _short(self._fullest.get(turn, {"role": "assistant", "content": ""}))
            out.append(self._with_call(caller, previous))
        return [*out, anchored]

    def _after(self, turn: int) -> list[Message]:
        out = [_short(message) for message in self._messages[turn + 1 : self._ends[turn]]]
        for later, messages in self._later.items():
            if later > turn:
                out += messages
        return out

    def _short_round(self, turn: int) -> list[Message]:
        """Without reasoning, and with one message of each role."""
        by_role = {one["role"]: _short(one) for one in self._messages[turn + 1 : self._ends[turn]]}
        answer = {"role": "assistant", "content": _WORD}
        if "tool_calls" in self._messages[turn]:
            answer = self._with_call(answer | {"content": ""}, by_role.get("tool", {}))
        return [answer, *by_role.values()]

    def _with_call(self, turn: Message, result: Message) -> Message:
        """The turn with the one call that `result` answers."""
        function = {"name": result.get("name", "Xk7Name"), "arguments": self._no_arguments}
        call = {
            "type": "function",
            "function": function,
            "id": result.get("tool_call_id", _CALL_ID),
        }
        return turn | {"tool_calls": [call]}

    @cached_property
    def _no_arguments(self) -> Any:
        """As an object or as JSON text, whichever the conversation has."""
        calls = (call for message in self._messages for call in message.get("tool_calls", ()))
        return "{}" if any(isinstance(call["function"]["arguments"], str) for call in calls) else {}


def _split_end(content: str) -> tuple[str, str]:
    """The content without the white space at its end, and that white space."""
    words = content.rstrip()
    return words, content[len(words) :]


def _texts(message: Message) -> list[str]:
    """The names of the fields with text: the content, and reasoning under any name."""
    others = ("role", "name", "tool_call_id", "tool_calls")
    return [field for field, value in message.items() if value and field not in others]


def _fullness(turn: Message) -> tuple[bool, bool]:
    has_reasoning = THINK_CLOSE in turn["content"] or bool(set(_texts(turn)) - {"content"})
    return has_reasoning, bool(turn["content"])


def _short(message: Message) -> Message:
    out = message | dict.fromkeys(_texts(message), _WORD)
    if message["role"] == "assistant" and THINK_CLOSE in message["content"]:
        out["content"] = f"{THINK_OPEN}\n{_WORD}\n{THINK_CLOSE}\n\n{_WORD}"
    return out
