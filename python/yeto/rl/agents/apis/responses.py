# SPDX-License-Identifier: Apache-2.0
"""OpenAI's Responses API. Responses and their items are stored for later requests to name."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from yeto._core.data import RequestApi
from yeto.rl.agents.apis.base import Exchange, Json, check, member, objects, schema_in
from yeto.rl.agents.apis.demands import Demands
from yeto.rl.agents.apis.fields import RESPONSES
from yeto.rl.agents.recorder import Request, Turn


class Responses(Exchange):
    fields = RESPONSES
    _events = 0
    _index = 0  # Of the stream's current item.
    _open: tuple[str, bool] | None = None  # Its text so far, and whether that is reasoning.

    def read(self) -> Request:
        body = self.body
        if isinstance(body.get("input"), str):
            body = body | {"input": [{"role": "user", "content": body["input"]}]}
        self._items = objects(body, "input")
        if body.get("previous_response_id") is not None:
            self._items = [*self._stored(body, "previous_response_id", list), *self._items]
        check("input", self._items, "a string or a list of items")
        body = body | {"input": [self._resolved(item) for item in self._items]}
        return replace(
            self.read_conversation(RequestApi.RESPONSES, body),
            allows_calls=body.get("tool_choice") != "none",
            max_tokens=self.max_tokens("max_output_tokens"),
        )

    def demands(self) -> Demands:
        top = self.top_logprobs("top_logprobs")
        is_scored = top or "message.output_text.logprobs" in member(self.body, "include", list, [])
        return replace(
            self.openai_tool_demands(),
            schema=schema_in(member(self.body, "text", dict, {}), "format"),
            top_logprobs=top if is_scored else None,
        )

    @property
    def allows_parallel_calls(self) -> bool:
        """Codex always sends false if its tools are items of the input, and runs all calls."""
        return not self.body.get("tools") or super().allows_parallel_calls

    def _stored(self, owner: Json, name: str, kind: type) -> Any:
        found = self.stored.get(member(owner, name, str))
        check(name, isinstance(found, kind), "the id of a stored response or item")
        return found

    def _resolved(self, item: Json) -> Json:
        """The stored item, for a reference and for reasoning that comes back without its text."""
        kind = member(item, "type", str, "message" if "role" in item else "item_reference")
        if kind == "item_reference":
            return self._stored(item, "id", dict)
        if kind == "reasoning" and item.get("content") is None:
            known = self.stored.get(member(item, "id", str, ""))
            return known if isinstance(known, dict) else item
        return item

    def response(self, turn: Turn) -> Json:
        reply, prompt, new = turn.reply, len(turn.context), turn.new_tokens
        output = [self._text_item(reply.reasoning, True)] if reply.reasoning else []
        if reply.content or not reply.calls:
            output.append(self._text_item(reply.content, False, turn.logprobs))
        output += self._call_items(turn)
        self.stored.update({item["id"]: item for item in output})
        if self.body.get("store") is not False:
            self.stored[f"resp_{self.id}"] = [*self._items, *output]
        return self._empty_response() | {
            "status": "completed" if turn.stopped else "incomplete",
            "incomplete_details": None if turn.stopped else {"reason": "max_output_tokens"},
            "output": output,
            "usage": {
                "input_tokens": prompt,
                "output_tokens": new,
                "total_tokens": prompt + new,
                # Clients require these, and they are not counted.
                "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0},
                "output_tokens_details": {"reasoning_tokens": 0},
            },
        }

    def _empty_response(self) -> Json:
        return {
            "id": f"resp_{self.id}",
            "object": "response",
            "created_at": self.created,
            "model": self.model,
            "status": "in_progress",
            "error": None,
            "output": [],
            "parallel_tool_calls": self.body.get("parallel_tool_calls") is not False,
            "tool_choice": self.body.get("tool_choice") or "auto",
            "tools": objects(self.body, "tools"),
        }

    def _text_item(self, text: str, is_reasoning: bool, logprobs: list[Json] | None = None) -> Json:
        item: Json = {"id": f"msg_{self.id}", "type": "message", "role": "assistant"}
        part: Json = {"type": "output_text", "text": text, "annotations": []}
        part |= {} if logprobs is None else {"logprobs": logprobs}
        if is_reasoning:
            item = {"id": f"rs_{self.id}", "type": "reasoning", "summary": []}
            part = {"type": "reasoning_text", "text": text}
        return item | {"status": "completed", "content": [part]}

    def _call_items(self, turn: Turn) -> Iterator[Json]:
        calls = zip(turn.reply.calls, turn.message.get("tool_calls", ()), strict=True)
        for (name, arguments), call in calls:
            item = {"id": f"fc_{call['id']}", "call_id": call["id"], "status": "completed"}
            item |= {"type": "function_call", **call["function"]}
            if tool := self.tools.get(name):
                item |= {"type": tool.call_type, "name": tool.own_name}
                item |= {"namespace": tool.namespace} if tool.namespace else {}
            if item["type"] == "custom_tool_call":
                item["input"] = str(arguments.get("input", item.pop("arguments")))
            elif item["type"] == "tool_search_call":
                item |= {"execution": "client", "arguments": arguments}
            yield item

    def frame(self, event: Json) -> str:
        self._events += 1
        return super().frame(event | {"sequence_number": self._events - 1})

    def first_events(self, turn: Turn) -> Iterator[Json]:
        for kind in ("created", "in_progress"):
            yield {"type": f"response.{kind}", "response": self._empty_response()}

    def waiting_events(self) -> Iterator[Json]:
        yield {"type": "response.in_progress", "response": self._empty_response() | {"tools": []}}

    def failure_events(self, message: str) -> Iterator[Json]:
        """Codex reads only the first, and OpenAI's client raises only for the second."""
        failed = {"status": "failed", "error": {"code": "server_error", "message": message}}
        yield {"type": "response.failed", "response": self._empty_response() | failed}
        yield from super().failure_events(message)

    def text_events(self, turn: Turn, text: str, is_reasoning: bool) -> Iterator[Json]:
        item = self._text_item("", is_reasoning)
        (part,), place = item["content"], {"item_id": item["id"], "content_index": 0}
        if self._open is None or self._open[1] != is_reasoning:
            yield from self._close_text(turn)
            self._open = "", is_reasoning
            yield self._added(item | {"content": []})
            yield self._event("content_part.added", **place, part=part)
        self._open = self._open[0] + text, is_reasoning
        logprobs = [] if is_reasoning else self.unsent_logprobs(turn)
        yield self._event(f"{part['type']}.delta", **place, delta=text, logprobs=logprobs)

    def last_events(self, turn: Turn) -> Iterator[Json]:
        has_unsent = len(turn.logprobs or ()) > self.logprobs_sent.get(0, 0)
        if not turn.reply.calls and (has_unsent or not turn.reply.content):
            yield from self.text_events(turn, "", False)
        yield from self._close_text(turn)
        for item in self._call_items(turn):
            key = "arguments" if "arguments" in item else "input"
            kind, place = f"{item['type']}_{key}", {"item_id": item["id"]}
            is_text = isinstance(item[key], str)  # A tool search has no events for its arguments.
            yield self._added(item | {key: ""} if is_text else item)
            if is_text:
                yield self._event(f"{kind}.delta", **place, delta=item[key])
                yield self._event(f"{kind}.done", **place, name=item["name"], **{key: item[key]})
            yield from self._done(item)
        response = self.response(turn)
        yield {"type": f"response.{response['status']}", "response": response}

    def _close_text(self, turn: Turn) -> Iterator[Json]:
        if self._open:
            item = self._text_item(*self._open, turn.logprobs)
            (part,), place = item["content"], {"item_id": item["id"], "content_index": 0}
            whole = {"text": part["text"], "logprobs": part.get("logprobs", [])}
            yield self._event(f"{part['type']}.done", **place, **whole)
            yield self._event("content_part.done", **place, part=part)
            yield from self._done(item)

    def _added(self, item: Json) -> Json:
        return self._event("output_item.added", item=item | {"status": "in_progress"})

    def _done(self, item: Json) -> Iterator[Json]:
        yield self._event("output_item.done", item=item)
        self._index += 1

    def _event(self, kind: str, /, **fields: Any) -> Json:
        return {"type": f"response.{kind}", "output_index": self._index, **fields}
