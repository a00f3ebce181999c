# SPDX-License-Identifier: Apache-2.0
"""OpenAI's Completions and Chat Completions APIs."""

from collections.abc import Iterator

from yeto.rl.agents.apis.base import Exchange, Json, check, member, objects, role_of
from yeto.rl.agents.apis.fields import CHAT, COMPLETIONS
from yeto.rl.agents.recorder import Request, Turn


class _WithChoices(Exchange):
    end_of_stream = "data: [DONE]\n\n"
    kinds: tuple[str, str]  # The `object` of a whole response, and that of an event.
    id_prefix: str

    def __init__(self, body: Json, stored: Json) -> None:
        super().__init__(body, stored)
        self._streams_usage = member(body, "stream_options", dict, {}).get("include_usage")

    def _wrap(self, choice: Json, ended: Turn | None = None) -> Json:
        finish = None
        if ended:
            finish = "tool_calls" if ended.reply.calls else "stop"
            finish = finish if ended.stopped else "length"
        return {
            "id": f"{self.id_prefix}-{self.id}",
            "object": self.kinds[self.streams],
            "created": self.created,
            "model": self.model,
            "choices": [{"index": 0, **choice, "logprobs": None, "finish_reason": finish}],
        }

    def _usage_events(self, turn: Turn) -> Iterator[Json]:
        if self._streams_usage:
            yield self._wrap({}) | {"choices": [], "usage": _usage(turn)}


class Completion(_WithChoices):
    kinds, id_prefix = ("text_completion", "text_completion"), "cmpl"
    fields = COMPLETIONS

    def read(self) -> Request:
        prompt = self.body.get("prompt")
        prompt = prompt[0] if isinstance(prompt, list) and len(prompt) == 1 else prompt
        check("prompt", prompt and isinstance(prompt, str), "one string that is not empty")
        most, stop = self.max_tokens("max_tokens"), self.stop_strings("stop")
        return Request((), max_tokens=most, stop=stop, text=prompt)

    def response(self, turn: Turn) -> Json:
        return self._wrap({"text": turn.text}, turn) | {"usage": _usage(turn)}

    def text_events(self, text: str, is_reasoning: bool) -> Iterator[Json]:
        yield self._wrap({"text": text})

    def last_events(self, turn: Turn) -> Iterator[Json]:
        yield self._wrap({"text": ""}, turn)
        yield from self._usage_events(turn)


class ChatCompletion(_WithChoices):
    kinds, id_prefix = ("chat.completion", "chat.completion.chunk"), "chatcmpl"
    fields = CHAT

    def read(self) -> Request:
        messages, tools = objects(self.body, "messages"), objects(self.body, "tools")
        check("messages", messages, "a list of objects with a role")
        check("tools", all("function" in tool for tool in tools), "a list of function tools")
        return Request(
            [message | {"role": role_of(message)} for message in messages],
            tools or None,
            self.body.get("tool_choice") != "none",
            self.max_tokens("max_completion_tokens", "max_tokens"),
            self.stop_strings("stop"),
            self.template_arguments,
        )

    def response(self, turn: Turn) -> Json:
        only_calls = turn.reply.calls and not turn.reply.content
        message = turn.message | {"content": None} if only_calls else turn.message
        return self._wrap({"message": message}, turn) | {"usage": _usage(turn)}

    def first_events(self, turn: Turn) -> Iterator[Json]:
        yield self._wrap({"delta": {"role": "assistant", "content": ""}})

    def text_events(self, text: str, is_reasoning: bool) -> Iterator[Json]:
        yield self._wrap({"delta": {"reasoning_content" if is_reasoning else "content": text}})

    def last_events(self, turn: Turn) -> Iterator[Json]:
        for index, call in enumerate(turn.message.get("tool_calls", ())):
            yield self._wrap({"delta": {"tool_calls": [{"index": index, **call}]}})
        yield self._wrap({"delta": {}}, turn)
        yield from self._usage_events(turn)


def _usage(turn: Turn) -> Json:
    prompt, new = len(turn.context), len(turn.new.ids)
    return {"prompt_tokens": prompt, "completion_tokens": new, "total_tokens": prompt + new}
