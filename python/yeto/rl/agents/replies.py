# SPDX-License-Identifier: Apache-2.0
"""Splits generated text into reasoning, content and tool calls, in the form that the model's chat
template writes them. A call that is not well formed stays content."""

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from string import ascii_letters
from typing import Any, NamedTuple

from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.prompts.reasoning import without_partial_marker
from yeto.rl.rewards.reasoning import final_answer, with_tags
from yeto.rl.samples import Message
from yeto.text.conversation import THINK_CLOSE, THINK_OPEN

Tools = Sequence[Mapping[str, Any]]  # In the form of the OpenAI chat API.


class Call(NamedTuple):
    name: str
    arguments: dict[str, Any]


class Reply(NamedTuple):
    """What an assistant said, without its formatting. Texts have no outer white space."""

    reasoning: str
    content: str
    calls: Sequence[Call] = ()

    def message(self, call_ids: Sequence[str]) -> dict[str, Any]:
        message: dict[str, Any] = {"role": "assistant", "content": self.content}
        if self.reasoning:
            message["reasoning_content"] = self.reasoning
        for (name, arguments), call_id in zip(self.calls, call_ids, strict=True):
            function = {"name": name, "arguments": json.dumps(arguments, ensure_ascii=False)}
            call = {"id": call_id, "type": "function", "function": function}
            message.setdefault("tool_calls", []).append(call)
        return message

    def new_message(self, draws: Random) -> dict[str, Any]:
        """With new ids for the calls. Mistral's templates take only nine letters or digits."""
        return self.message(["".join(draws.choices(ascii_letters, k=9)) for _ in self.calls])


def reply_in(message: Message) -> Reply | None:
    """The reply in an assistant's message as a client sends it back; None for any other message."""
    if message.get("role") != "assistant":
        return None
    try:
        content = message.get("content") or ""
        if not isinstance(content, str):
            content = "".join(part["text"] for part in content)
        reasoning = message.get("reasoning_content") or message.get("reasoning") or ""
        calls = [_json_call(call["function"]) for call in message.get("tool_calls") or ()]
        return Reply(reasoning.strip(), content.strip(), tuple(calls))
    except (AttributeError, KeyError, TypeError, ValueError):
        return None


def _json_call(value: Any) -> Call:
    if isinstance(value, dict) and isinstance(value.get("name"), str):
        arguments = value.get("arguments", value.get("parameters"))
        arguments = parse_json(arguments) if isinstance(arguments, str) else arguments
        if isinstance(arguments, dict):
            return Call(value["name"], arguments)
    raise ValueError("not a tool call")


def _typed(text: str, tools: Tools, name: str, parameter: str) -> Any:
    """XML formats write strings without quotes, so only the tool's schema tells "1" from 1."""
    for tool in tools:
        with suppress(KeyError, TypeError):
            if tool["function"]["name"] == name:
                schema = tool["function"]["parameters"]["properties"][parameter]
                if any("string" in one["type"] for one in [*_any_of(schema), schema]):
                    return text
    try:
        return parse_json(text)
    except ValueError:
        return {"True": True, "False": False, "None": None}.get(text, text)


def _any_of(schema: Any) -> list[Any]:
    return [one for one in schema["anyOf"] if "type" in one] if "anyOf" in schema else []


def _hermes(body: str, tools: Tools) -> Iterator[Call]:
    yield _json_call(parse_json(body))


def _xml(function: str, parameter: str) -> Callable[[str, Tools], Iterator[Call]]:
    """Both patterns capture a name and what it holds."""

    def read(body: str, tools: Tools) -> Iterator[Call]:
        call = re.fullmatch(function, body.strip(), re.DOTALL)
        if not call or re.sub(parameter, "", call[2], flags=re.DOTALL).strip():
            raise ValueError("not a tool call")
        pairs = re.findall(parameter, call[2], re.DOTALL)
        yield Call(call[1], {key: _typed(text, tools, call[1], key) for key, text in pairs})

    return read


def _mistral(body: str, tools: Tools) -> Iterator[Call]:
    if named := re.fullmatch(r"\s*([\w.-]+)(?:\[CALL_ID\]\w*)?\[ARGS\](.*)", body, re.DOTALL):
        yield _json_call({"name": named[1], "arguments": named[2]})
    else:
        calls = parse_json(body)
        yield from map(_json_call, calls if isinstance(calls, list) and calls else [None])


@dataclass(frozen=True)
class _CallFormat:
    starts: tuple[str, ...]  # A call begins with one of these.
    pattern: str  # Matches a call and captures its body.
    read: Callable[[str, Tools], Iterator[Call]]  # Of a body; raises ValueError.


_TAGGED = ("<tool_call>",), r"<tool_call>(.*?)</tool_call>"
_FORMATS = (
    _CallFormat(*_TAGGED, _hermes),  # Hermes, Qwen2.5 and Qwen3.
    _CallFormat(  # Qwen3.5 and Qwen3-Coder.
        *_TAGGED,
        _xml(r"<function=([^>]+)>(.*)</function>", r"<parameter=([^>]+)>\n?(.*?)\n?</parameter>"),
    ),
    _CallFormat(  # GLM.
        *_TAGGED,
        _xml(r"([\w.-]+)(.*)", r"<arg_key>([^<]*)</arg_key>\s*<arg_value>(.*?)</arg_value>"),
    ),
    _CallFormat(("[TOOL_CALLS]",), r"\[TOOL_CALLS\](.*?)(?=\[TOOL_CALLS\]|\Z)", _mistral),
    _CallFormat(("<|python_tag|>", "{"), r"\A\s*(?:<\|python_tag\|>)?(\{.*)", _hermes),  # Llama 3.
)


class ReplyParser:
    """The constructor finds the formats by rendering a made-up reply with the template."""

    def __init__(self, chat: ChatTokenizer) -> None:
        stops = sorted((chat.decode([i], special=True) for i in chat.stop_ids), reverse=True)
        self.stop_pattern = re.compile("|".join(map(re.escape, filter(None, stops))) or "(?!)")
        self._reasoning = chat.reasoning
        self._reasons = "Zjx7" in self._render(chat, Reply("Zjx7", "Wk"))
        call = Call("find", {"word": "Zjx7"})
        text = self._render(chat, Reply("", "", (call,)))
        self._format = next((f for f in _FORMATS if _split_calls(f, text, ())[1] == (call,)), None)

    @property
    def reads_calls(self) -> bool:
        return self._format is not None

    def begins_call(self, content: str) -> bool:
        """Whether the content that `parse` has left holds a call that is not well formed."""
        form = self._format
        return bool(form and (form.starts[0] in content or re.match(form.pattern, content)))

    def require_calls(self) -> None:
        if self._format is None:
            raise YetoError(
                "E_MODEL",
                "tools cannot be used, because the chat template writes no calls in a known format",
                hint="use a model or --chat-template of the Hermes, Qwen, GLM, Llama 3 or Mistral "
                "family",
            )

    def parse(self, prompt: str, text: str, tools: Tools | None) -> Reply:
        """`text` follows the rendered `prompt`. Without `tools` it holds no calls."""
        reasoning, rest = self._split_reasoning(prompt, text)
        calls: Sequence[Call] = ()
        if tools and self._format:
            rest, calls = _split_calls(self._format, rest, tools)
        return Reply(reasoning.strip(), rest.strip(), calls)

    def parse_start(self, prompt: str, text: str, tools: Tools | None) -> Reply:
        """Of an unfinished `text`: the reasoning and content that `parse` is certain to begin
        with, however the text continues."""
        starts = self._format.starts if tools and self._format else ()
        if self._reasoning:
            text = without_partial_marker(text)
        elif self._reasons:
            text = without_beginning(text, (THINK_OPEN, THINK_CLOSE))
        reasoning, rest = self._split_reasoning(prompt, text)
        for start in starts:
            rest = rest.partition(start)[0]
        return Reply(reasoning.strip(), without_beginning(rest, starts).strip())

    def response_text(self, prompt: str, text: str) -> str:
        """For rewards: `text` without its reasoning, unless that is in <think> tags."""
        return self._reasoning.split(prompt, text)[1] if self._reasoning else text

    def action_text(self, prompt: str, text: str, is_complete: bool) -> str:
        """The same for an environment's step. It is empty if a limit cut off the reasoning."""
        response = self.response_text(prompt, text)
        has_answer = final_answer(with_tags(response, response, prompt, False)) is not None
        return response if is_complete or has_answer else ""

    def _split_reasoning(self, prompt: str, text: str) -> tuple[str, str]:
        if self._reasoning:
            return self._reasoning.split(prompt, text)
        opened = prompt.rstrip().endswith(THINK_OPEN) or text.lstrip().startswith(THINK_OPEN)
        if not (self._reasons and opened):
            return "", text
        reasoning, _, rest = text.lstrip().removeprefix(THINK_OPEN).partition(THINK_CLOSE)
        return reasoning, rest

    def _render(self, chat: ChatTokenizer, reply: Reply) -> str:
        """The template's text for `reply`; empty if it refuses it."""
        question = {"role": "user", "content": "Vq"}
        answer = reply.message(["Kq81Zx72L"] * len(reply.calls))
        try:
            asked, answered = chat.render([question]), chat.render([question, answer], None, False)
        except YetoError:
            return ""
        text = answered.removeprefix(asked).rpartition("Vq")[2]
        return next((part for part in self.stop_pattern.split(text) if "Zjx7" in part), "")


def _split_calls(form: _CallFormat, text: str, tools: Tools) -> tuple[str, Sequence[Call]]:
    parts = re.split(form.pattern, text, flags=re.DOTALL)
    try:
        calls = tuple(call for body in parts[1::2] for call in form.read(body, tools))
    except ValueError:
        return text, ()
    return "".join(parts[::2]), calls


def without_beginning(text: str, marks: Sequence[str]) -> str:
    """`text` without an end that could become one of the `marks`."""
    sizes = (n for mark in marks for n in range(len(mark)) if text.endswith(mark[:n]))
    return text[: len(text) - max(sizes, default=0)]
