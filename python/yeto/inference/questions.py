# SPDX-License-Identifier: Apache-2.0
"""What `yeto eval` and `generate` ask: a row up to an answer, as a client would send it."""

import hashlib
import json
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from yeto._core import data
from yeto.json_text import parse_json
from yeto.rl.agents.call_formats import Call
from yeto.rl.samples import Prompt
from yeto.text._splitting import fit_prompt
from yeto.text._turn_rewrite import in_call_order
from yeto.text.chat_model import ChatModel
from yeto.text.conversation import (
    THINK_CLOSE,
    THINK_OPEN,
    Message,
    strings_in,
    trained_turns,
    with_parts,
    without_reasoning,
)
from yeto.text.dialect import Dialect
from yeto.text.images import ImageReader, RowImage

_CHARACTERS_PER_TOKEN_MAX = 16
_JSON_TYPES = {
    str: "string",
    int: "number",
    float: "number",
    bool: "boolean",
    list: "array",
    dict: "object",
    type(None): "null",
}


@dataclass(frozen=True)
class Query:
    """A prompt before any template or tokenizer."""

    # Text to continue, or messages in OpenAI's form with a part {"type": "image"} for each image.
    content: str | Sequence[Mapping[str, Any]]
    tools: Sequence[Mapping[str, Any]] | None = None
    template_args: Mapping[str, Any] | None = None
    images: Sequence[RowImage] = ()
    reference: str | None = None  # As `answer_text` writes it.

    @property
    def text(self) -> str:
        """For the report."""
        if isinstance(self.content, str):
            return self.content
        return "\n".join(f"{one['role']}: {answer_text(one)}" for one in self.content)


@dataclass(frozen=True)
class Question:
    prompt: Prompt  # It has no ids if there is no local model.
    query: Query
    reference: str | None
    reference_tokens: int = 0
    row: "SplitRow | None" = None  # None for a prompt of RL, and a row of token ids.

    @property
    def due_calls(self) -> list[Call] | None:
        """Those of the reference. None if this is no turn of a conversation with tools."""
        if not (self.row and self.row.turn):
            return None
        calls = self.row.answer.get("tool_calls", ())
        return [Call(call["name"], call.get("arguments", {})) for call in calls]

    @property
    def name(self) -> str:
        return turn_name(self.prompt.place, self.row.turn if self.row else None)

    @property
    def key(self) -> bytes:
        """Equal for copies of a question, which are not independent evidence."""
        query = self.query
        asked = self.prompt.ids or (query.content, query.tools, query.template_args)
        return digest(asked, self.reference, [one.key for one in query.images])


@dataclass(frozen=True)
class SplitRow:
    """An SFT or preference row, split before an answer."""

    prompt: str | list[Message]  # Messages have the form of text/conversation.py.
    answer: Message
    tools: list[Any] | None = None
    template_args: dict[str, Any] | None = None
    images: list[RowImage] = field(default_factory=list)
    turn: int | None = None  # If its calls are scored, the answer's message number, from 1.
    called_tools: list[Any] | None = None  # Declarations for a server, if the row has none.
    is_shortened: bool = False

    def query(self) -> Query:
        content = self.prompt
        if not isinstance(content, str):
            calls = [call for one in content for call in one.get("tool_calls", ())]
            results = [one for one in content if one["role"] == "tool"]
            has_ids = all("id" in call for call in calls)
            has_ids &= all("tool_call_id" in one for one in results)
            api = Dialect("reasoning_content", False, short_ids=not has_ids, developer=True)
            content = with_parts(api.messages(content))
        tools = self.tools or self.called_tools
        return Query(content, tools, self.template_args, self.images, answer_text(self.answer))

    def fitted(self, fits: Callable[["SplitRow"], bool]) -> "SplitRow | None":
        """With as much of its history as fits, chosen as in training. None if nothing does."""
        if fits(self):
            return self
        if isinstance(self.prompt, str) or self.images:
            return None
        prompt = fit_prompt(self.prompt, lambda messages: fits(replace(self, prompt=messages)))
        return replace(self, prompt=prompt, is_shortened=True) if prompt else None

    @property
    def characters(self) -> int:
        """A measure of the prompt's length that needs no tokenizer."""
        return sum(map(len, strings_in(self.prompt)))

    def may_fit(self, tokens: int) -> bool:
        """False for a prompt that is so long that it need not be tokenized."""
        return self.characters <= _CHARACTERS_PER_TOKEN_MAX * tokens


def split_row(row_json: str, images: ImageReader, strip_reasoning: bool) -> SplitRow | None:
    """Before the last answer. None for a row without a prompt. Raises RowRefused for an image that
    cannot be used."""
    row = parse_json(row_json)
    if row["kind"] == "completion" and row["prompt"]:
        return SplitRow(row["prompt"], {"content": row["completion"]})
    if row["kind"] != "chat":
        return None
    last = max(trained_turns(row["messages"], "last"), default=0)
    return _split_chat(row, last, images, strip_reasoning) if last else None


def split_open_row(row_json: str, images: ImageReader, strip_reasoning: bool) -> SplitRow:
    """A row of `visit_questions`. Raises as `split_row` does."""
    row = parse_json(row_json)
    if row["kind"] == "completion":
        return SplitRow(row["prompt"], {"content": ""})
    return _split_chat(row, len(row["messages"]) - 1, images, strip_reasoning)


def split_turn(
    row: dict[str, Any], index: int, images: ImageReader, strip_reasoning: bool
) -> SplitRow:
    """A conversation with tools, before the message `index`. Raises as `split_row` does."""
    called = None if row.get("tools") else _declarations(row["messages"])
    split = _split_chat(row, index, images, strip_reasoning)
    return replace(split, turn=index + 1, called_tools=called)


def _split_chat(
    row: dict[str, Any], index: int, images: ImageReader, strip_reasoning: bool
) -> SplitRow:
    messages = without_reasoning(row["messages"]) if strip_reasoning else row["messages"]
    prompt, files = images.read(in_call_order(messages[:index]), row.get("images", {}))
    return SplitRow(prompt, messages[index], row.get("tools"), row.get("template_args"), files)


def _declarations(messages: list[Message]) -> list[Any]:
    """Of the tools that are called. A server returns no call unless the request declares tools."""
    properties: dict[str, dict[str, Any]] = {}
    for message in messages:
        for call in message.get("tool_calls", ()):
            known = properties.setdefault(call["name"], {})
            for name, value in call.get("arguments", {}).items():
                known[name] = {"type": _JSON_TYPES[type(value)]}
    functions = (
        {"name": name, "description": "", "parameters": {"type": "object", "properties": known}}
        for name, known in properties.items()
    )
    return [{"type": "function", "function": one} for one in functions]


def turn_name(place: str, turn: int | None) -> str:
    return f"{place}, message {turn}" if turn else place


def visit_rows(
    recipe: dict[str, Any],
    images: ImageReader,
    model: ChatModel,
    visit: Callable[[str, str, bool, int], None],
) -> list[str]:
    """See `visit_rows` in _core/data.pyi. Returns the lines of the data check."""
    os.environ.setdefault("YETO_PYTHON", sys.executable)  # It reads Parquet and CSV files.
    return data.visit_rows(recipe, not images.refusal, model, visit).splitlines()


def visit_questions(
    recipe: dict[str, Any],
    images: ImageReader,
    model: ChatModel,
    visit: Callable[[str, str, str, str, list[str]], None],
) -> list[str]:
    """See `visit_questions` in _core/data.pyi."""
    os.environ.setdefault("YETO_PYTHON", sys.executable)
    return data.visit_questions(recipe, not images.refusal, model, visit)


def file_and_line(place: str) -> str:
    """A row's place as a token cache gives it, without the offset in a compressed file."""
    return place.partition(" (uncompressed byte ")[0]


def answer_text(message: Mapping[str, Any]) -> str:
    """A message with its reasoning and tool calls as one text. Calls with the same name and
    arguments give the same text."""
    text = message.get("content") or ""
    if not isinstance(text, str):
        text = "".join(part.get("text", f"<{part.get('type')}>") for part in text)
    if reasoning := message.get("reasoning_content") or message.get("reasoning"):
        text = f"{THINK_OPEN}{reasoning}{THINK_CLOSE}{text}"
    for call in message.get("tool_calls") or ():
        function = call.get("function", call)
        arguments = function.get("arguments") or {}
        if isinstance(arguments, str):
            with suppress(ValueError):
                arguments = parse_json(arguments)
        named = {"name": function.get("name"), "arguments": arguments}
        text += f"\n<tool_call>{json.dumps(named, sort_keys=True, ensure_ascii=False)}</tool_call>"
    return text


def digest(*parts: object) -> bytes:
    return hashlib.sha256(repr(parts).encode()).digest()
