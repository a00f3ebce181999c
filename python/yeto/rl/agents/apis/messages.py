# SPDX-License-Identifier: Apache-2.0
"""Anthropic's Messages API."""

import json
from collections.abc import Iterator
from dataclasses import replace

from yeto._core.data import RequestApi
from yeto.rl.agents.apis.base import Exchange, Json, check, member, objects, schema_in
from yeto.rl.agents.apis.demands import Demands
from yeto.rl.agents.apis.fields import MESSAGES
from yeto.rl.agents.recorder import Request, Turn

_SIGNATURE = "unsigned"  # Clients may drop a thinking block that has none.


class Messages(Exchange):
    fields = MESSAGES
    _index, _open = -1, ""  # The stream's current block and its type.

    def read(self) -> Request:
        roles = [one.get("role") for one in objects(self.body, "messages")]
        roles = [role for role in roles if role != "system"]
        expected = "a list that ends with the user's message; a reply cannot be prefilled"
        check("messages", roles and not (self.is_recorded and roles[-1] == "assistant"), expected)
        thinking = member(self.body, "thinking", dict, {}).get("type", "disabled")
        return replace(
            self.read_conversation(RequestApi.MESSAGES, self.body),
            allows_calls=member(self.body, "tool_choice", dict, {}).get("type") != "none",
            max_tokens=self.max_tokens("max_tokens"),
            stop=self.stop_strings("stop_sequences"),
            hides_reasoning=thinking == "disabled",  # Such agents read `content[0].text`.
        )

    def demands(self) -> Demands:
        body, choice = self.body, member(self.body, "tool_choice", dict, {"type": "auto"})
        kind = choice.get("type")
        check(
            "tool_choice.type", kind in ("auto", "none", "any", "tool"), "auto, none, any or tool"
        )
        schema = schema_in(member(body, "output_config", dict, {}), "format")
        return replace(
            self.tool_demands(kind == "any", choice if kind == "tool" else None),
            schema=schema_in(body, "output_format") if schema is None else schema,
            is_prefilled=any(one["role"] == "assistant" for one in self.request.messages[-1:]),
        )

    @property
    def allows_parallel_calls(self) -> bool:
        return not member(self.body, "tool_choice", dict, {}).get("disable_parallel_tool_use")

    def response(self, turn: Turn) -> Json:
        reply = turn.reply
        blocks: list[Json] = []
        if reply.reasoning and not self.request.hides_reasoning:
            blocks += [{"type": "thinking", "thinking": reply.reasoning, "signature": _SIGNATURE}]
        if reply.content or not reply.calls:
            blocks += [{"type": "text", "text": reply.content}]
        calls = zip(reply.calls, turn.message.get("tool_calls", ()), strict=True)
        for (name, arguments), call in calls:
            blocks += [{"type": "tool_use", "id": call["id"], "name": name, "input": arguments}]
        reason = "tool_use" if reply.calls else "stop_sequence" if turn.stop_string else "end_turn"
        return {
            "id": f"msg_{self.id}",
            "type": "message",
            "role": "assistant",
            "model": self.model,
            "content": blocks,
            "stop_reason": reason if turn.stopped else "max_tokens",
            "stop_sequence": turn.stop_string or None,
            "usage": {"input_tokens": len(turn.context), "output_tokens": turn.new_tokens},
        }

    def first_events(self, turn: Turn) -> Iterator[Json]:
        message: Json = self.response(turn) | {"content": [], "stop_reason": None}
        yield {"type": "message_start", "message": message}

    def text_events(self, turn: Turn, text: str, is_reasoning: bool) -> Iterator[Json]:
        if is_reasoning and self.request.hides_reasoning:
            yield {"type": "ping"}
            return
        kind = "thinking" if is_reasoning else "text"
        if self._open != kind:
            signature = {"signature": ""} if is_reasoning else {}
            yield from self._start({"type": kind, kind: "", **signature})
        yield self._delta(kind, {kind: text})

    def last_events(self, turn: Turn) -> Iterator[Json]:
        message = self.response(turn)
        for block in message["content"][self._index + 1 :]:
            if block["type"] == "tool_use":
                yield from self._start(block | {"input": {}})
                yield self._delta("input_json", {"partial_json": json.dumps(block["input"])})
            else:
                yield from self._start(block)
        yield from self._stop()
        delta = {key: message[key] for key in ("stop_reason", "stop_sequence")}
        yield {"type": "message_delta", "delta": delta, "usage": message["usage"]}
        yield {"type": "message_stop"}

    def _start(self, block: Json) -> Iterator[Json]:
        yield from self._stop()
        self._index, self._open = self._index + 1, block["type"]
        yield {"type": "content_block_start", "index": self._index, "content_block": block}

    def _delta(self, kind: str, fields: Json) -> Json:
        delta = {"type": f"{kind}_delta", **fields}
        return {"type": "content_block_delta", "index": self._index, "delta": delta}

    def _stop(self) -> Iterator[Json]:
        if self._open == "thinking":
            yield self._delta("signature", {"signature": _SIGNATURE})
        if self._open:
            yield {"type": "content_block_stop", "index": self._index}
