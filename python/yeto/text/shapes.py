# SPDX-License-Identifier: Apache-2.0
"""Transfers what is known of one conversation to the others of the same shape.

Two conversations have one shape if they differ only in their strings. For each shape, a made-up
conversation is rendered and its turns are found the exact way (`spans.py`). A row's own rendering
then is checked piece by piece against it, from the end back to the first trained turn: where all
the template's text is equal and the row's strings stand between, the turns stand at the same
pieces. Everything else (strings that a template treats specially, tools in the middle of the text)
is no match, and the row is looked at the exact way.
"""

import json
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from yeto.text.conversation import Message, RowRefused, strings_in
from yeto.text.render import to_json
from yeto.text.spans import Located, NoSpan, Piece

# Shapes beyond this many are learned anew each time; a data set has a few dozen.
SHAPES_MAX = 4096
# Nine letters and digits, as the strictest template wants its ids.
_STAND_IN = "Qz{:05d}Kx"
_NUMBER = 700_000_000  # and so many more: the number that stands for a value that is no string
_HOLE = re.compile(r'\{"(Qz(\d{5})Kx)": (?:"\1"|7000\2)\}|Qz(\d{5})Kx|7000(\d{5})')
_TOOLS = [
    {
        "type": "function",
        "function": {
            "name": "lookup",
            "description": "Looks up a word.",
            "parameters": {
                "type": "object",
                "properties": {"word": {"type": "string", "description": "The word."}},
                "required": ["word"],
            },
        },
    }
]

Path = tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class _Edge:
    """A place in a text: `offset` characters into the template's piece number `piece`."""

    piece: int
    offset: int


@dataclass(frozen=True, slots=True)
class _Hole:
    """Where a text has a string of the row. `loose`: arguments that the template writes one by one,
    with its own signs between them."""

    path: Path
    loose: bool = False

    def begin(self, text: str, end: int, before: str, messages: list[Message]) -> int | None:
        """Where the string begins that ends at `end` and stands behind the piece `before`."""
        value = _at(messages, self.path)
        if self.loose:
            begin = text.rfind(before, 0, end) + len(before)
            # Had an argument held `before` itself, it would not be whole in what is left.
            whole = begin >= len(before) and all(
                any(form in text[begin:end] for form in _forms(word)) for word in strings_in(value)
            )
            return begin if whole else None
        for form in _forms(value if isinstance(value, str) else to_json(value)):
            begin = end - len(form)
            if text.endswith(form, 0, end) and text.endswith(before, 0, begin):
                return begin
        return None


@dataclass(frozen=True)
class _Shape:
    """The template's pieces from the one before the first trained turn, with the row's strings
    between them: piece, hole, piece, …, hole, piece."""

    pieces: tuple[str, ...]
    holes: tuple[_Hole, ...]
    spans: tuple[tuple[_Edge, _Edge, Piece], ...]

    def transfer(self, text: str, messages: list[Message]) -> Located | None:
        """The turns of a row in `text`, or None if the text is made otherwise."""
        starts = [0] * len(self.pieces)
        place: int | None = len(text)
        for number in range(len(self.pieces) - 1, -1, -1):
            piece = self.pieces[number]
            if place is None or not text.endswith(piece, 0, place):
                return None
            place -= len(piece)
            starts[number] = place
            if number:
                before = self._before(number, messages)
                place = self.holes[number - 1].begin(text, place, before, messages)
        pieces = tuple(
            Piece(
                starts[begin.piece] + begin.offset,
                starts[end.piece] + end.offset,
                piece.role,
                piece.message,
                piece.closes,
            )
            for begin, end, piece in self.spans
        )
        return Located(text, pieces)

    def _before(self, number: int, messages: list[Message]) -> str:
        """What stands in front of the hole before piece `number`. The template may write the same
        sign between arguments as before them, so there the name of the call is part of it."""
        before = self.pieces[number - 1]
        if number > 1 and self.holes[number - 1].loose and not self.holes[number - 2].loose:
            name = _at(messages, self.holes[number - 2].path)
            return f"{self.pieces[number - 2]}{name}{before}"
        return before


class Shapes:
    """The shapes seen so far. What it answers does not depend on which rows came before."""

    def __init__(self, locate: Callable[[list[Message], Any, tuple[int, ...]], Located]) -> None:
        self._locate = locate
        self._known: dict[Any, _Shape | None] = {}

    def transfer(
        self, text: str, messages: list[Message], tools: Any, trained: tuple[int, ...]
    ) -> Located | None:
        """The turns of a row whose rendering is `text`, or None: look at it the exact way."""
        key = _key(messages, bool(tools), trained)
        if key is None:
            return None
        if key in self._known:
            shape = self._known[key]
        else:
            shape = self._learn(messages, bool(tools), trained)
            if len(self._known) < SHAPES_MAX:
                self._known[key] = shape
        return shape.transfer(text, messages) if shape else None

    def _learn(
        self, messages: list[Message], tools: bool, trained: tuple[int, ...]
    ) -> _Shape | None:
        made_up, paths = _stand_ins(messages)
        try:
            located = self._locate(made_up, _TOOLS if tools else None, trained)
        except (NoSpan, RowRefused):
            return None
        text = located.text
        pieces: list[tuple[int, int]] = []
        holes: list[_Hole] = []
        last = 0
        for match in _HOLE.finditer(text):
            path = paths[_STAND_IN.format(int(match[2] or match[3] or match[4]))]
            hole = _Hole(path, loose=path[-1] == "arguments" and not match[1])
            if not hole.loose or holes[-1:] != [hole]:
                pieces.append((last, match.start()))
                holes.append(hole)
            last = match.end()
        pieces.append((last, len(text)))
        return _shape(located, pieces, holes)


def _shape(located: Located, pieces: list[tuple[int, int]], holes: list[_Hole]) -> _Shape | None:
    def edge(place: int) -> _Edge | None:
        for number, (begin, end) in enumerate(pieces):
            if begin <= place <= end:
                return _Edge(number, place - begin)
        return None  # inside one of the row's strings

    spans = [(edge(piece.begin), edge(piece.end), piece) for piece in located.pieces]
    if not spans or any(begin is None or end is None for begin, end, _ in spans):
        return None
    first = min(begin.piece for begin, _, _ in spans if begin)
    return _Shape(
        tuple(located.text[begin:end] for begin, end in pieces[first:]),
        tuple(holes[first:]),
        tuple(
            (replace(begin, piece=begin.piece - first), replace(end, piece=end.piece - first), p)
            for begin, end, p in spans
            if begin and end
        ),
    )


def _key(messages: list[Message], tools: bool, trained: tuple[int, ...]) -> Any:
    """Everything but the strings. None if a string is one that templates look into."""
    key: list[Any] = [tools, trained]
    names: dict[str, int] = {}
    for message in messages:
        content = message["content"]
        if content.isspace() or "</think>" in content:
            return None
        key.append(message["role"])
        key.append(not content)
        if message["role"] == "assistant":
            key.append(_outer_space(content))
        if len(message) == 2:
            continue
        for field, value in message.items():
            if field in ("name", "tool_call_id"):
                key.append((field, names.setdefault(value, len(names))))
            elif field == "tool_calls":
                for call in value:
                    function = call["function"]
                    name = names.setdefault(function["name"], len(names))
                    call_id = names.setdefault(call["id"], len(names)) if "id" in call else None
                    key.append((name, call_id, _last_kind(function["arguments"])))
            elif field not in ("role", "content"):
                key.append((field, not value.strip()))
    return tuple(key)


def _outer_space(answer: str) -> tuple[str, str]:
    """The white space before and after it, which a template may strip in earlier turns only."""
    return answer.removesuffix(answer.lstrip()), answer.removeprefix(answer.rstrip())


def _last_kind(arguments: Any) -> str:
    """What the last argument of a call is: templates put signs around a text. Empty if none."""
    if arguments in ({}, "{}"):
        return ""
    if isinstance(arguments, str):
        return "text"
    return "text" if isinstance(next(reversed(arguments.values())), str) else "other"


def _stand_ins(messages: list[Message]) -> tuple[list[Message], dict[str, Path]]:
    """The conversation with made-up strings, and where the row has its own for each of them."""
    paths: dict[str, Path] = {}
    names: dict[str, str] = {}

    def stand_in(*path: Any) -> str:
        text = _STAND_IN.format(len(paths))
        paths[text] = path
        return text

    def name_of(value: str, *path: Any) -> str:
        if value not in names:
            names[value] = stand_in(*path)
        return names[value]

    out = []
    for index, message in enumerate(messages):
        made_up = dict(message)
        for field, value in message.items():
            if field in ("name", "tool_call_id"):
                made_up[field] = name_of(value, index, field)
            elif field == "tool_calls":
                made_up[field] = [
                    _made_up_call(call, (index, field, number), stand_in, name_of)
                    for number, call in enumerate(value)
                ]
            elif field != "role" and value.strip():
                made_up[field] = stand_in(index, field)
        if message["role"] == "assistant":
            made_up["content"] = made_up["content"].join(_outer_space(message["content"]))
        out.append(made_up)
    return out, paths


def _made_up_call(
    call: dict[str, Any], path: Path, stand_in: Callable[..., str], name_of: Callable[..., str]
) -> dict[str, Any]:
    function = call["function"]
    arguments = function["arguments"]
    if kind := _last_kind(arguments):
        word = stand_in(*path, "function", "arguments")
        value = word if kind == "text" else _NUMBER + int(word[2:7])
        arguments = to_json({word: value}) if isinstance(arguments, str) else {word: value}
    name = name_of(function["name"], *path, "function", "name")
    out = {**call, "function": {"name": name, "arguments": arguments}}
    if "id" in call:
        out["id"] = name_of(call["id"], *path, "id")
    return out


def _at(messages: Any, path: Path) -> Any:
    for step in path:
        messages = messages[step]
    return messages


def _forms(value: str) -> Iterator[str]:
    """How templates write a string: as it is, without outer white space, or as JSON."""
    yield value
    if value[:1].isspace() or value[-1:].isspace():
        yield value.strip()
        yield value.strip("\n")
        yield value.lstrip("\n")
        yield value.rstrip("\n")
        yield value.rstrip()
    escaped = json.dumps(value, ensure_ascii=False)[1:-1]
    if escaped != value:
        yield escaped
