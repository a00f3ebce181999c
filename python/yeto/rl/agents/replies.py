# SPDX-License-Identifier: Apache-2.0
"""Splits generated text into reasoning, content and tool calls, in the form that the model's chat
template writes them. A call that is not well formed stays content."""

import json
import re
from collections.abc import Sequence
from random import Random
from string import ascii_letters
from typing import Any, NamedTuple

from yeto.errors import YetoError
from yeto.rl.agents.call_formats import FORMATS, Call, Tools, json_call
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.prompts.reasoning import without_partial_marker
from yeto.rl.rewards.reasoning import final_answer, with_tags
from yeto.rl.samples import Message
from yeto.text.conversation import THINK_CLOSE, THINK_OPEN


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
        calls = [json_call(call["function"]) for call in message.get("tool_calls") or ()]
        return Reply(reasoning.strip(), content.strip(), tuple(calls))
    except (AttributeError, KeyError, TypeError, ValueError):
        return None


class ReplyParser:
    """The constructor finds the formats by rendering a made-up reply with the template."""

    def __init__(self, chat: ChatTokenizer) -> None:
        stops = sorted((chat.decode([i], special=True) for i in chat.stop_ids), reverse=True)
        self.stop_pattern = re.compile("|".join(map(re.escape, filter(None, stops))) or "(?!)")
        self._reasoning = chat.reasoning
        self._reasons = "Zjx7" in self._render(chat, Reply("Zjx7", "Wk"))
        self.closing = self._reasoning.closing if self._reasoning else THINK_CLOSE
        answered = self._render(chat, Reply("Zjx7", "Wk")).partition(self.closing)[2]
        self._gap = answered[: len(answered) - len(answered.lstrip())]  # After the reasoning.
        call = Call("find", {"word": "Zjx7"})
        text = self._render(chat, Reply("", "", (call,)))
        self._format = next((one for one in FORMATS if one.split(text, ())[1] == (call,)), None)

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
                hint="train on rows with calls first, or pass --chat-template qwen, or use a model "
                "of Hermes, Qwen, GLM, Llama 3, Mistral, Gemma 4, gpt-oss, DeepSeek, Kimi K2 or "
                "MiniMax M2",
            )

    def write(self, chat: ChatTokenizer, answer: str, tool: str | None) -> str:
        """What a model generates for a plain `answer`, or for a call of `tool` whose only argument
        is `answer`, under a name that no tool has."""
        call = Reply("", "", (Call(tool, {"yeto_trial": "Zjx7"}),)) if tool else None
        return self._render(chat, call or Reply("", "Zjx7")).replace("Zjx7", answer) or answer

    def write_call(self, chat: ChatTokenizer, name: str, arguments: dict[str, Any]) -> str:
        """The call alone, as a model generates it."""
        text = self._render(chat, Reply("", "", (Call("Zjx7", arguments),)))
        if not (found := self._format and re.search(self._format.pattern, text, re.DOTALL)):
            raise YetoError("E_MODEL", f"the chat template cannot write a call of {name}")
        return found[0].replace("Zjx7", name, 1)

    def before_calls(self, text: str) -> str:
        return _before(text, self._format.starts if self._format else ())

    def reasoning_part(self, prompt: str, text: str, before_call: bool) -> str:
        """The reasoning that `text` begins with, closed so that an answer or a call can follow."""
        head = text.partition(self.closing)[0]
        if self._format and self._format.is_channel:
            return self.before_calls(head) + self.closing * (not before_call)
        is_open = self._split_reasoning(prompt, head + "Wk")[0].endswith("Wk")
        return head + self.closing + self._gap if is_open else ""

    def answer_begin(self, prompt: str, text: str) -> int:
        """The place in `text` after its reasoning, which may be beyond the end."""
        begin = len(self.reasoning_part(prompt, text, False).rstrip())
        return begin and begin + len(text[begin:]) - len(text[begin:].lstrip())

    def parse(self, prompt: str, text: str, tools: Tools | None) -> Reply:
        """`text` follows the rendered `prompt`. Without `tools` it holds no calls."""
        form = self._format if tools else None
        calls: Sequence[Call] = ()
        if form and form.is_channel:
            text, calls = form.split(text, tools or ())
        reasoning, rest = self._split_reasoning(prompt, text)
        if form and not form.is_channel:
            rest, calls = form.split(rest, tools or ())
        return Reply(reasoning.strip(), rest.strip(), calls)

    def parse_start(self, prompt: str, text: str, tools: Tools | None) -> Reply:
        """Of an unfinished `text`: the reasoning and content that `parse` is certain to begin
        with, however the text continues."""
        starts = self._format.starts if tools and self._format else ()
        if self._format and self._format.is_channel:
            text = _before(text, starts)
        if self._reasoning:
            text = without_partial_marker(text)
        elif self._reasons:
            text = without_beginning(text, (THINK_OPEN, THINK_CLOSE))
        reasoning, rest = self._split_reasoning(prompt, text)
        return Reply(reasoning.strip(), _before(rest, starts).strip())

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


def _before(text: str, marks: Sequence[str]) -> str:
    for mark in marks:
        text = text.partition(mark)[0]
    return without_beginning(text, marks)


def without_beginning(text: str, marks: Sequence[str]) -> str:
    """`text` without an end that could become one of the `marks`."""
    sizes = (n for mark in marks for n in range(len(mark)) if text.endswith(mark[:n]))
    return text[: len(text) - max(sizes, default=0)]
