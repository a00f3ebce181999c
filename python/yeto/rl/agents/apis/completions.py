# SPDX-License-Identifier: Apache-2.0
"""OpenAI's Completions and Chat Completions APIs."""

from abc import abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import accumulate

from yeto.rl.agents.apis.base import Exchange, Json, check, member, objects, role_of, schema_in
from yeto.rl.agents.apis.demands import Demands
from yeto.rl.agents.apis.fields import CHAT, COMPLETIONS
from yeto.rl.agents.recorder import Request, Turn

_CHOICES_MAX = 128


class _WithChoices(Exchange):
    end_of_stream = "data: [DONE]\n\n"
    kinds: tuple[str, str]  # The `object` of a whole response, and that of an event.
    id_prefix: str
    _texts: Sequence[str | None] = (None,)  # The prompts of Completions.

    def __init__(self, body: Json, stored: Json, is_recorded: bool = True) -> None:
        super().__init__(body, stored, is_recorded)
        self._streams_usage = member(body, "stream_options", dict, {}).get("include_usage")
        self._count = 1 if is_recorded or body.get("n") is None else body["n"]
        is_valid = type(self._count) is int and 0 < self._count * len(self._texts) <= _CHOICES_MAX
        check("n, times the number of prompts,", is_valid, f"from 1 to {_CHOICES_MAX}")

    @property
    def requests(self) -> Sequence[Request]:
        texts = (text for text in self._texts for _ in range(self._count))
        return [replace(self.request, text=text, choice=i) for i, text in enumerate(texts)]

    def whole_response(self, turns: Sequence[Turn]) -> Json:
        choices = [choice for turn in turns for choice in self.response(turn)["choices"]]
        return self._envelope(choices) | {"usage": self._usage(turns)}

    def closing_events(self, turns: Sequence[Turn]) -> Iterator[Json]:
        if self._streams_usage:
            yield self._envelope([]) | {"usage": self._usage(turns)}

    @abstractmethod
    def _logprobs(self, turn: Turn) -> Json:
        """Those that have not been sent yet."""

    def _wrap(self, turn: Turn, choice: Json, has_ended: bool = False) -> Json:
        finish = "tool_calls" if turn.reply.calls else "stop"
        finish = finish if turn.stopped else "length"
        logprobs = None if turn.logprobs is None else self._logprobs(turn)
        ending = {"logprobs": logprobs, "finish_reason": finish if has_ended else None}
        return self._envelope([{"index": turn.request.choice, **choice, **ending}])

    def _envelope(self, choices: list[Json]) -> Json:
        return {
            "id": f"{self.id_prefix}-{self.id}",
            "object": self.kinds[self.streams],
            "created": self.created,
            "model": self.model,
            "choices": choices,
        }

    def _usage(self, turns: Sequence[Turn]) -> Json:
        prompt = sum(len(turn.context) for turn in turns[:: self._count])
        new = sum(turn.new_tokens for turn in turns)
        return {"prompt_tokens": prompt, "completion_tokens": new, "total_tokens": prompt + new}


class Completion(_WithChoices):
    kinds, id_prefix = ("text_completion", "text_completion"), "cmpl"
    fields = COMPLETIONS

    def read(self) -> Request:
        prompt = self.body.get("prompt")
        self._texts = texts = prompt if isinstance(prompt, list) else [prompt]
        are_texts = texts and all(one and isinstance(one, str) for one in texts)
        if self.is_recorded:
            check("prompt", are_texts and len(texts) == 1, "one string that is not empty")
        check("prompt", are_texts, "a string that is not empty, or a list of such")
        most, stop = self.max_tokens("max_tokens"), self.stop_strings("stop")
        return Request((), max_tokens=most, stop=stop, text=texts[0])

    def demands(self) -> Demands:
        top = None if self.body.get("logprobs") is None else self.top_logprobs("logprobs")
        return Demands(schema_in(self.body, "response_format"), top_logprobs=top)

    def response(self, turn: Turn) -> Json:
        return self._wrap(turn, {"text": turn.text}, True)

    def text_events(self, turn: Turn, text: str, is_reasoning: bool) -> Iterator[Json]:
        yield self._wrap(turn, {"text": text})

    def last_events(self, turn: Turn) -> Iterator[Json]:
        yield self._wrap(turn, {"text": ""}, True)

    def _logprobs(self, turn: Turn) -> Json:
        tokens, lengths = self.unsent_logprobs(turn), [len(t["token"]) for t in turn.logprobs or ()]
        # Tokens that are parts of characters can have the same text. The likeliest is kept.
        tops = ([*token["top_logprobs"][::-1], token] for token in tokens)
        return {
            "tokens": [token["token"] for token in tokens],
            "token_logprobs": [token["logprob"] for token in tokens],
            "top_logprobs": [{one["token"]: one["logprob"] for one in top} for top in tops],
            "text_offset": list(accumulate(lengths, initial=0))[-1 - len(tokens) : -1],
        }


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

    def demands(self) -> Demands:
        body, top = self.body, self.top_logprobs("top_logprobs")
        is_scored = member(body, "logprobs", bool, False)
        check("logprobs", is_scored or not top, "true if top_logprobs is set")
        is_prefilled = member(body, "continue_final_message", bool, False)
        may_continue = self.request.messages[-1]["role"] == "assistant"
        check("the message to continue", may_continue or not is_prefilled, "the assistant's")
        is_new = member(body, "add_generation_prompt", bool, not is_prefilled)
        check(
            "add_generation_prompt",
            is_new != is_prefilled,
            "the opposite of continue_final_message",
        )
        return replace(
            self.openai_tool_demands(),
            schema=schema_in(body, "response_format"),
            top_logprobs=top if is_scored else None,
            is_prefilled=is_prefilled,
        )

    def response(self, turn: Turn) -> Json:
        only_calls = turn.reply.calls and not turn.reply.content
        message = turn.message | {"content": None} if only_calls else turn.message
        return self._wrap(turn, {"message": message}, True)

    def first_events(self, turn: Turn) -> Iterator[Json]:
        yield self._wrap(turn, {"delta": {"role": "assistant", "content": ""}})

    def text_events(self, turn: Turn, text: str, is_reasoning: bool) -> Iterator[Json]:
        yield self._wrap(
            turn, {"delta": {"reasoning_content" if is_reasoning else "content": text}}
        )

    def last_events(self, turn: Turn) -> Iterator[Json]:
        for index, call in enumerate(turn.message.get("tool_calls", ())):
            yield self._wrap(turn, {"delta": {"tool_calls": [{"index": index, **call}]}})
        yield self._wrap(turn, {"delta": {}}, True)

    def _logprobs(self, turn: Turn) -> Json:
        return {"content": self.unsent_logprobs(turn), "refusal": None}
