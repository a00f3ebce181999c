# SPDX-License-Identifier: Apache-2.0
"""What all APIs share. A request that cannot be served raises YetoError (E_DATA)."""

import json
import secrets
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from yeto._core.data import DeclaredTool, RequestApi, read_request
from yeto.errors import YetoError
from yeto.rl.agents.apis.demands import Demands
from yeto.rl.agents.apis.fields import Fields
from yeto.rl.agents.recorder import Request, Turn

MODEL_NAME = "policy"
Json = dict[str, Any]
_STOP_STRINGS_MAX, _STOP_CHARACTERS_MAX = 16, 256
_TOP_LOGPROBS_MAX = 20
_KINDS = {str: "a string", dict: "an object", list: "a list", bool: "true or false"}


class Exchange(ABC):
    """One request and its response, which is given whole or as a stream of events."""

    fields: Fields
    end_of_stream = ""
    model = MODEL_NAME  # As the response names it.

    def __init__(self, body: Json, stored: Json, is_recorded: bool = True) -> None:
        """`stored` holds what later requests of the episode may refer to. Unless the request
        `is_recorded` for RL, it may have `demands`."""
        self.body, self.stored, self.is_recorded = body, stored, is_recorded
        self.id, self.created = secrets.token_hex(12), int(time.time())
        self.vendor_tools: list[str] = []  # The types of the tools that are left out.
        self.tools: dict[str, DeclaredTool] = {}  # By the name that the model calls.
        self.logprobs_sent: dict[int, int] = {}  # By choice.
        self.streams = member(body, "stream", bool, False)
        self.template_arguments = member(body, "chat_template_kwargs", dict, {})
        fixed = {**self.fields.fixed, **(self.fields.served if is_recorded else {})}
        for name, values in fixed.items():
            outer, _, key = name.rpartition(".")
            value = (member(body, outer, dict, {}) if outer else body).get(key)
            allowed = " or ".join([*map(json.dumps, values), "left out"])
            check(name, value in (None, *values), allowed)
        self.request = self.read()

    @abstractmethod
    def read(self) -> Request: ...

    @property
    def requests(self) -> Sequence[Request]:
        """One for each reply."""
        return [self.request]

    def demands(self) -> Demands:
        return Demands()

    @abstractmethod
    def response(self, turn: Turn) -> Json: ...

    def whole_response(self, turns: Sequence[Turn]) -> Json:
        return self.response(turns[0])

    def response_at_limit(self) -> Json | None:
        """For the first request beyond the episode's limits. None: it is refused."""
        return None

    def first_events(self, turn: Turn) -> Iterator[Json]:
        yield from ()

    @abstractmethod
    def text_events(self, turn: Turn, text: str, is_reasoning: bool) -> Iterator[Json]:
        """For the next piece of the reply. All reasoning comes before the content."""

    @abstractmethod
    def last_events(self, turn: Turn) -> Iterator[Json]:
        """The tool calls and the end, after all text."""

    def closing_events(self, turns: Sequence[Turn]) -> Iterator[Json]:
        """After the last events of all replies."""
        yield from ()

    def unsent_logprobs(self, turn: Turn) -> list[Json]:
        tokens, choice = turn.logprobs or [], turn.request.choice
        sent, self.logprobs_sent[choice] = self.logprobs_sent.get(choice, 0), len(tokens)
        return tokens[sent:]

    def waiting_events(self) -> Iterator[Json]:
        """For clients that time out between events, and do not count a comment as one."""
        yield from ()

    def failure_events(self, message: str) -> Iterator[Json]:
        yield error_body(500, message)

    @property
    def allows_parallel_calls(self) -> bool:
        return bool(member(self.body, "parallel_tool_calls", bool, True))

    def frame(self, event: Json) -> str:
        name = f"event: {event['type']}\n" if "type" in event else ""
        return f"{name}data: {json.dumps(event)}\n\n"

    def read_conversation(self, api: RequestApi, body: Json) -> Request:
        """By the rules of `yeto codex-traces`, so that the prompt is one that was trained."""
        try:
            chat = read_request(api, json.dumps(body))
        except ValueError as error:
            raise YetoError("E_DATA", str(error)) from None
        self.tools, self.vendor_tools = {one.name: one for one in chat.tools}, chat.vendor_tools
        return Request(
            json.loads(chat.messages),
            [json.loads(one.json) for one in chat.tools] or None,
            template_arguments=self.template_arguments,
            has_media=chat.has_media,
        )

    def max_tokens(self, *names: str) -> int | None:
        for name in names:
            if (most := self.body.get(name)) is not None:
                check(name, type(most) is int and most > 0, "a positive integer")
                return most
        return None

    def top_logprobs(self, name: str) -> int:
        count = self.body.get(name) or 0
        is_valid = type(count) is int and 0 <= count <= _TOP_LOGPROBS_MAX
        check(name, is_valid, f"an integer from 0 to {_TOP_LOGPROBS_MAX}")
        return count

    def tool_demands(self, requires_any: bool, chosen: Json | None) -> Demands:
        """`chosen` names the one tool that must be called."""
        functions = (member(tool, "function", dict) for tool in self.request.tools or ())
        names = [member(function, "name", str) for function in functions]
        own = {name: self.tools[name].own_name if self.tools else name for name in names}
        declared = [member(one, "function", dict, one) for one in objects(self.body, "tools")]
        strict = [one.get("name") for one in declared if one.get("strict")]
        forced = [name for name in names if requires_any or own[name] == (chosen or {}).get("name")]
        check("tool_choice", forced or not (requires_any or chosen), "met by one of `tools`")
        return Demands(forced=forced, strict=[name for name in names if own[name] in strict])

    def openai_tool_demands(self) -> Demands:
        choice = self.body.get("tool_choice") or "auto"
        if isinstance(choice, dict) and choice.get("type") in ("function", "custom"):
            return self.tool_demands(False, member(choice, "function", dict, choice) or choice)
        check(
            "tool_choice", choice in ("auto", "none", "required"), "auto, none, required or a tool"
        )
        return self.tool_demands(choice == "required", None)

    def stop_strings(self, name: str) -> list[str]:
        stop = self.body.get(name) or []
        stop = stop if isinstance(stop, list) else [stop]
        short = all(isinstance(one, str) and 0 < len(one) <= _STOP_CHARACTERS_MAX for one in stop)
        expected = f"at most {_STOP_STRINGS_MAX} strings of 1 to {_STOP_CHARACTERS_MAX} characters"
        check(name, short and len(stop) <= _STOP_STRINGS_MAX, expected)
        return stop


def error_body(status: int, message: str, code: str | None = None) -> Json:
    """In a form that the clients of both OpenAI and Anthropic read."""
    kind = "server_error" if status >= 500 else "invalid_request_error"
    error = {"message": message, "type": kind, "param": None, "code": code}
    return {"type": "error", "error": error}


def check(name: str, is_valid: object, expected: str) -> None:
    if not is_valid:
        raise YetoError("E_DATA", f"{name} must be {expected}")


def member(owner: Mapping[str, Any], name: str, kind: type, default: Any = None) -> Any:
    """Without a `default`, it is required."""
    value = default if owner.get(name) is None else owner[name]
    check(name, isinstance(value, kind), _KINDS[kind])
    return value


def objects(owner: Json, name: str) -> list[Json]:
    values = member(owner, name, list, [])
    check(name, all(isinstance(one, dict) for one in values), "a list of objects")
    return values


def schema_in(owner: Json, name: str) -> Json | None:
    """The JSON schema of an output format, in the form of any API."""
    form = member(owner, name, dict, {"type": "text"})
    kinds = "text", "json_object", "json_schema"
    check(f"the type of {name}", form.get("type") in kinds, f"one of {', '.join(kinds)}")
    if form["type"] == "json_schema":
        return dict(member(member(form, "json_schema", dict, form), "schema", dict))
    return {"type": "object"} if form["type"] == "json_object" else None


def role_of(message: Json) -> str:
    """Most templates would silently leave out a message of the role `developer`."""
    role = member(message, "role", str)
    return "system" if role == "developer" else role
