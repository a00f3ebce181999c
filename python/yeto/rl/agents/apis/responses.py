# SPDX-License-Identifier: Apache-2.0
"""OpenAI's Responses API. Responses and their items are stored until the episode ends."""

from collections.abc import Iterator
from typing import Any

from yeto.rl.agents.apis.base import (
    MODEL_NAME,
    Conversation,
    Exchange,
    Json,
    check,
    function_tool,
    member,
    objects,
    parts,
    role_of,
    text_of,
)
from yeto.rl.agents.recorder import Request, Turn

# A custom tool takes free text. Templates know only functions, so it becomes one with this schema.
_FREE_TEXT = {"type": "object", "properties": {"input": {"type": "string"}}, "required": ["input"]}


class Responses(Exchange):
    fixed = {
        "tool_choice": ("auto", "none"),
        "text.format": ({"type": "text"},),
        "background": (False,),
        "top_logprobs": (0,),
        "conversation": (),
        "prompt": (),
    }
    _events = 0
    _index = 0  # Of the stream's current item.
    _open: tuple[str, bool] | None = None  # Its text so far, and whether that is reasoning.

    def read(self) -> Request:
        body, conversation = self.body, Conversation()
        if isinstance(body.get("input"), str):
            body = body | {"input": [{"role": "user", "content": body["input"]}]}
        self._items = objects(body, "input")
        if body.get("previous_response_id") is not None:
            self._items = [*self._stored(body, "previous_response_id", list), *self._items]
        check("input", self._items, "a string or a list of items")
        if instructions := member(body, "instructions", str, ""):
            conversation.add_text("system", instructions)
        for item in self._items:
            self._add_item(conversation, item)
        self._call_fields: dict[str, Json] = {}  # By the name that the model calls.
        return Request(
            conversation.messages,
            list(self._tools(body, {})) or None,
            body.get("tool_choice") != "none",
            self.max_tokens("max_output_tokens"),
            template_arguments=self.template_arguments,
        )

    def _stored(self, owner: Json, name: str, kind: type) -> Any:
        found = self.stored.get(member(owner, name, str))
        check(name, isinstance(found, kind), "an id from this episode")
        return found

    def _add_item(self, conversation: Conversation, item: Json) -> None:
        match kind := member(item, "type", str, "message" if "role" in item else "item_reference"):
            case "item_reference":
                self._add_item(conversation, self._stored(item, "id", dict))
            case "reasoning":
                if item.get("content") is None:
                    known = self.stored.get(member(item, "id", str, ""))
                    item = known if isinstance(known, dict) else item
                conversation.add_reasoning(text_of(parts(item, "content")))
            case "function_call":
                arguments = member(item, "arguments", str)
                conversation.add_call(member(item, "call_id", str), _full_name(item), arguments)
            case "custom_tool_call":
                arguments = {"input": member(item, "input", str)}
                conversation.add_call(member(item, "call_id", str), _full_name(item), arguments)
            case "function_call_output" | "custom_tool_call_output":
                text = text_of(parts(item, "output"))
                conversation.add_result(member(item, "call_id", str), text)
            case _:
                expected = f"a message, reasoning, a tool call or its output, not {kind:.40}"
                check("an item of input", kind == "message", expected)
                conversation.add_text(role_of(item), text_of(parts(item, "content")))

    def _tools(self, owner: Json, namespace: Json) -> Iterator[Json]:
        for tool in objects(owner, "tools"):
            if (kind := member(tool, "type", str)) == "namespace":
                yield from self._tools(tool, {"namespace": member(tool, "name", str)})
            elif kind in ("function", "custom"):
                fields = {"name": member(tool, "name", str), **namespace}
                schema = member(tool, "parameters", dict, {})
                if kind == "custom":
                    fields["type"], schema = "custom_tool_call", _FREE_TEXT
                self._call_fields[_full_name(fields)] = fields
                yield function_tool(_full_name(fields), tool, schema)
            else:
                self.vendor_tools.append(kind)

    def response(self, turn: Turn) -> Json:
        reply, prompt, new = turn.reply, len(turn.context), len(turn.new.ids)
        output = [self._text_item(reply.reasoning, True)] if reply.reasoning else []
        if reply.content or not reply.calls:
            output.append(self._text_item(reply.content, False))
        output += self._call_items(turn)
        self.stored.update({item["id"]: item for item in output})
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
            "model": MODEL_NAME,
            "status": "in_progress",
            "error": None,
            "output": [],
            "parallel_tool_calls": True,
            "tool_choice": self.body.get("tool_choice") or "auto",
            "tools": objects(self.body, "tools"),
        }

    def _text_item(self, text: str, is_reasoning: bool) -> Json:
        item: Json = {"id": f"msg_{self.id}", "type": "message", "role": "assistant"}
        part: Json = {"type": "output_text", "text": text, "annotations": []}
        if is_reasoning:
            item = {"id": f"rs_{self.id}", "type": "reasoning", "summary": []}
            part = {"type": "reasoning_text", "text": text}
        return item | {"status": "completed", "content": [part]}

    def _call_items(self, turn: Turn) -> Iterator[Json]:
        calls = zip(turn.reply.calls, turn.message.get("tool_calls", ()), strict=True)
        for (name, arguments), call in calls:
            item = {"id": f"fc_{call['id']}", "call_id": call["id"], "status": "completed"}
            item |= {"type": "function_call", **call["function"], **self._call_fields.get(name, {})}
            if item["type"] == "custom_tool_call":
                item["input"] = str(arguments.get("input", item.pop("arguments")))
            yield item

    def frame(self, event: Json) -> str:
        self._events += 1
        return super().frame(event | {"sequence_number": self._events - 1})

    def first_events(self, turn: Turn) -> Iterator[Json]:
        for kind in ("created", "in_progress"):
            yield {"type": f"response.{kind}", "response": self._empty_response()}

    def text_events(self, text: str, is_reasoning: bool) -> Iterator[Json]:
        item = self._text_item("", is_reasoning)
        (part,), place = item["content"], {"item_id": item["id"], "content_index": 0}
        if self._open is None or self._open[1] != is_reasoning:
            yield from self._close_text()
            self._open = "", is_reasoning
            yield self._added(item | {"content": []})
            yield self._event("content_part.added", **place, part=part)
        self._open = self._open[0] + text, is_reasoning
        yield self._event(f"{part['type']}.delta", **place, delta=text, logprobs=[])

    def last_events(self, turn: Turn) -> Iterator[Json]:
        if not (turn.reply.content or turn.reply.calls):
            yield from self.text_events("", False)
        yield from self._close_text()
        for item in self._call_items(turn):
            key = "arguments" if "arguments" in item else "input"
            kind, place = f"{item['type']}_{key}", {"item_id": item["id"]}
            yield self._added(item | {key: ""})
            yield self._event(f"{kind}.delta", **place, delta=item[key])
            yield self._event(f"{kind}.done", **place, name=item["name"], **{key: item[key]})
            yield from self._done(item)
        response = self.response(turn)
        yield {"type": f"response.{response['status']}", "response": response}

    def _close_text(self) -> Iterator[Json]:
        if self._open:
            item = self._text_item(*self._open)
            (part,), place = item["content"], {"item_id": item["id"], "content_index": 0}
            yield self._event(f"{part['type']}.done", **place, text=part["text"], logprobs=[])
            yield self._event("content_part.done", **place, part=part)
            yield from self._done(item)

    def _added(self, item: Json) -> Json:
        return self._event("output_item.added", item=item | {"status": "in_progress"})

    def _done(self, item: Json) -> Iterator[Json]:
        yield self._event("output_item.done", item=item)
        self._index += 1

    def _event(self, kind: str, /, **fields: Any) -> Json:
        return {"type": f"response.{kind}", "output_index": self._index, **fields}


def _full_name(call: Json) -> str:
    return ".".join(filter(None, [member(call, "namespace", str, ""), member(call, "name", str)]))
