# SPDX-License-Identifier: Apache-2.0
"""Describes a chat template by the text that it puts between the parts of a conversation.

The parts are messages, tool declarations, and the name and arguments of each call. The template
renders made-up conversations, and what lies between two parts is recorded for that pair of kinds.
Other conversations then show whether the description holds.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import count, pairwise, product
from typing import Any

from yeto.errors import YetoError
from yeto.gguf.chat import takes_system
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.text.render import to_json

_MARK = "Zjx"  # Begins every made-up text.
# A conversation has a letter for each message: system, user, answer, result, one call, two calls in
# parallel, or text with a call.
_ROLES = {"s": "system", "u": "user", "r": "tool"} | dict.fromkeys("acpt", "assistant")
_CALLS = {"c": 1, "p": 2, "t": 1}
_PLAIN_SHAPES = ("u", "uau", "su")
_TOOL_SHAPES = ("u", "su", "ucrcrau", "utr", "uprr", "ucru", "ucrtrau", "sucraucrcr")

Separators = dict[tuple[str, str], str]
Json = dict[str, Any]


@dataclass(frozen=True)
class ToolStyle:
    before_system: bool = False  # Where the declarations stand.
    indent: int | None = None  # Of their JSON.
    quotes_results: bool = False  # As JSON strings.
    drops_text: bool = False  # Of a message with calls.


@dataclass(frozen=True)
class Layout:
    """`separators` has the text between each pair of kinds, from "start" to "end". In a request
    with tools, "start" and "system" are "start+tools" and "system+tools"."""

    separators: Separators
    tools: ToolStyle | None = None

    @property
    def call_opening(self) -> str:
        """What the model writes before the name in a call."""
        return self.separators["user", "name"].removeprefix(self.separators["user", "answer"])


@dataclass(frozen=True)
class _Sample:
    """A made-up conversation, and the template's text for it."""

    messages: list[Json]
    tools: list[Json]
    text: str

    def parts(self, style: ToolStyle) -> list[tuple[str, str]]:
        """The kind and text of each part, in the order of the Go template in modelfile.py."""
        mode = "+tools" if self.tools else ""
        declared = [("tool", to_json(tool, indent=style.indent)) for tool in self.tools]
        system = [
            (f"system{mode}", one["content"]) for one in self.messages if one["role"] == "system"
        ]
        head = declared + system if style.before_system else system + declared
        turns = [part for message in self.messages for part in _turn_parts(message, style)]
        return [(f"start{mode}", ""), *head, *turns, ("end", "")]

    def separators(self, style: ToolStyle) -> Separators:
        """Raises ValueError if the template drops, repeats or rewrites a part."""
        found: Separators = {}
        rest = self.text
        for (before, _), (kind, text) in pairwise(self.parts(style)):
            between, rest = rest.split(text, 1) if text else (rest, "")
            if _MARK in between:
                raise ValueError(f"text is repeated before the {kind}")
            found.setdefault((before, kind), between)
        return found

    def fits(self, layout: Layout) -> bool:
        pairs = pairwise(self.parts(layout.tools or ToolStyle()))
        return self.text == "".join(
            layout.separators.get((before, kind), "") + text for (before, _), (kind, text) in pairs
        )


def _turn_parts(message: Json, style: ToolStyle) -> Iterator[tuple[str, str]]:
    role, text, calls = message["role"], message["content"], message.get("tool_calls", ())
    if role == "user":
        yield "user", text
    elif role == "tool":
        yield "result", to_json(text) if style.quotes_results else text
    elif role == "assistant" and text and not (calls and style.drops_text):
        yield "answer", text
    for call in calls:
        yield "name", call["function"]["name"]
        yield "arguments", call["function"]["arguments"]


class Prober:
    """`bos` is the text of the token that the server adds by itself."""

    def __init__(self, chat: ChatTokenizer, bos: str) -> None:
        self._chat = chat
        self._bos = bos
        self._words = (f"{_MARK}{number:06}" for number in count())

    def plain_layout(self) -> Layout | None:
        """None if the template drops, repeats or rewrites a message."""
        separators: Separators = {("answer", "end"): ""}  # The model continues a last answer.
        try:
            for shape in _PLAIN_SHAPES:
                separators = self._sample(shape).separators(ToolStyle()) | separators
        except (ValueError, YetoError):
            return None
        return Layout(separators)

    def fits_several_turns(self, layout: Layout, system: bool) -> bool:
        try:
            return self._sample("suauau" if system else "uauau").fits(layout)
        except YetoError:
            return False

    def with_tools(self, plain: Layout) -> Layout | None:
        """None unless the layout gives exactly the template's text for conversations with tools."""
        samples, others = list(self._tool_samples()), list(self._tool_samples())
        choices = (False, True)
        for style in product(choices, (None, 4), choices, choices):
            layout = replace(plain, tools=ToolStyle(*style))
            try:
                for sample in samples:
                    separators = sample.separators(ToolStyle(*style)) | layout.separators
                    layout = replace(layout, separators=separators)
            except ValueError:
                continue
            if ("user", "name") in layout.separators and all(one.fits(layout) for one in others):
                return layout
        return None

    def _tool_samples(self) -> Iterator[_Sample]:
        for shape in _TOOL_SHAPES:
            try:
                yield self._sample(shape, [self._tool(), self._tool()])
            except YetoError:  # Such as parallel calls. Then training had none either.
                continue

    def _sample(self, shape: str, tools: list[Json] | None = None) -> _Sample:
        messages: list[Json] = []
        open_calls: list[Json] = []
        for letter in shape:
            message: Json = {"role": _ROLES[letter], "content": ""}
            if letter not in "cp":
                message["content"] = f'{next(self._words)} "a"\nb.'
            if letter in _CALLS:
                message["tool_calls"] = [self._call() for _ in range(_CALLS[letter])]
                open_calls = list(message["tool_calls"])
            if letter == "r":
                message["tool_call_id"] = open_calls.pop(0)["id"]
            messages.append(message)
        given = messages
        if shape.startswith("s") and not takes_system(self._chat, tools):
            system, question, *rest = messages
            joined = f"{system['content']}\n\n{question['content']}"
            given = [question | {"content": joined}, *rest]
        text = self._chat.render(given, tools).removeprefix(self._bos)
        return _Sample(messages, tools or [], text)

    def _tool(self) -> Json:
        name, description, key = (next(self._words) for _ in range(3))
        properties = {key: {"type": "string", "description": "<é>"}}
        parameters = {"type": "object", "properties": properties, "required": [key]}
        function = {"name": name, "description": description, "parameters": parameters}
        return {"type": "function", "function": function}

    def _call(self) -> Json:
        arguments = json.dumps({next(self._words): ["<a>", 1]})
        function = {"name": next(self._words), "arguments": arguments}
        return {"id": next(self._words), "type": "function", "function": function}
