# SPDX-License-Identifier: Apache-2.0
"""How a template wants its messages: found once by probe renderings, then used for every row.

Templates differ in the name of the reasoning field, in whether tool arguments are an object or its
JSON text, in the calls' ids, and in whether they know the role `developer`.
"""

import hashlib
import re
from dataclasses import dataclass, replace
from typing import Any

from yeto.text.conversation import Message
from yeto.text.render import Renderer, to_json

_REASONING_FIELDS = ("reasoning_content", "thinking", "reasoning")
_LONG_ID, _SHORT_ID = "call_Kq81Zx72Lm", "Kq81Zx72L"
_QUESTION = {"role": "user", "content": "Vq"}


@dataclass(frozen=True)
class Dialect:
    """What `messages` writes into the messages that the template sees."""

    reasoning: str | None  # the field, or None if the template shows no reasoning of its own
    arguments_as_text: bool
    short_ids: bool  # the template takes call ids of nine letters and digits only
    developer: bool

    def messages(self, messages: list[Message]) -> list[Message]:
        """Normalised messages as the template wants them."""
        out = [self._message(message) for message in messages]
        if self.short_ids:
            _shorten_ids(out)
        return out

    def _message(self, message: Message) -> Message:
        role = message["role"]
        if role == "developer" and not self.developer:
            role = "system"
        out: Message = {"role": role, "content": message["content"]}
        if len(message) == 2:
            return out
        for name in ("name", "tool_call_id"):
            if name in message:
                out[name] = message[name]
        if self.reasoning and "reasoning_content" in message:
            out[self.reasoning] = message["reasoning_content"]
        if message.get("tool_calls"):
            out["tool_calls"] = [self._call(call) for call in message["tool_calls"]]
        return out

    def _call(self, call: dict[str, Any]) -> dict[str, Any]:
        arguments = call.get("arguments", {})
        if self.arguments_as_text:
            arguments = to_json(arguments)
        out = {"type": "function", "function": {"name": call["name"], "arguments": arguments}}
        return {**out, "id": call["id"]} if "id" in call else out


def find_dialect(renderer: Renderer) -> Dialect:
    """Asks the template by rendering short conversations in each form."""
    as_text, short = _call_form(renderer)
    dialect = Dialect(
        reasoning=next((f for f in _REASONING_FIELDS if _shows_reasoning(renderer, f)), None),
        arguments_as_text=as_text,
        short_ids=short,
        developer="developer" in renderer.source,
    )
    if dialect.reasoning:
        return dialect
    # Some templates write reasoning only beside a call, with tools, or in earlier turns.
    call = {"name": "Fn", "arguments": {"Wk": "Wk"}, "id": _SHORT_ID}
    answer = {"role": "assistant", "content": "", "reasoning_content": "Zjx7", "tool_calls": [call]}
    named = [
        replace(dialect, reasoning=name)
        for name in (*_REASONING_FIELDS, "tool_plan")
        if re.search(rf"""\.{name}\b|['"]{name}['"]""", renderer.source)
    ]
    shown = (one for one in named if "Zjx7" in renderer.try_text(one.messages([_QUESTION, answer])))
    return next(shown, named[0] if named else dialect)


def _shows_reasoning(renderer: Renderer, name: str) -> bool:
    answer = {"role": "assistant", "content": "Wk", name: "Zjx7"}
    return "Zjx7" in renderer.try_text([_QUESTION, answer])


def _call_form(renderer: Renderer) -> tuple[bool, bool]:
    """(arguments as JSON text, short ids): the first form that shows the arguments unescaped."""
    for short in (False, True):
        call_id = _SHORT_ID if short else _LONG_ID
        for as_text in (False, True):
            arguments: Any = {"Zjx7": "Wk"}
            if as_text:
                arguments = to_json(arguments)
            function = {"name": "Fn", "arguments": arguments}
            call = {"type": "function", "id": call_id, "function": function}
            talk: list[Message] = [
                _QUESTION,
                {"role": "assistant", "content": "", "tool_calls": [call]},
                {"role": "tool", "content": "Rs", "tool_call_id": call_id},
            ]
            text = renderer.try_text(talk)
            # 'Zjx7' is how Python prints an object; \"Zjx7 is JSON text encoded a second time.
            if "Zjx7" in text and "'Zjx7'" not in text and '\\"Zjx7' not in text:
                return as_text, short
    return False, False


def _shorten_ids(messages: list[Message]) -> None:
    """Gives each call nine letters and digits, made from its id or its place, and tells the
    results."""
    waiting: list[str] = []
    for place, message in enumerate(messages):
        for number, call in enumerate(message.get("tool_calls", ())):
            call["id"] = _short_id(call.get("id", f"{place}.{number}"))
            waiting.append(call["id"])
        if message["role"] == "tool":
            known = message.get("tool_call_id")
            short = _short_id(known) if known is not None else None
            if short is None:
                short = waiting[0] if waiting else _short_id(str(place))
            message["tool_call_id"] = short
            if short in waiting:
                waiting.remove(short)


def _short_id(text: str) -> str:
    if len(text) == 9 and text.isascii() and text.isalnum():
        return text
    return hashlib.sha256(text.encode()).hexdigest()[:9]
