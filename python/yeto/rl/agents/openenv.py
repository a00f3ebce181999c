# SPDX-License-Identifier: Apache-2.0
"""An episode on an OpenEnv server: one WebSocket connection, which is one environment there."""

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import aiohttp

from yeto.json_text import parse_json
from yeto.rl.agents.call_formats import Tools
from yeto.rl.agents.environments import (
    Settings,
    Step,
    first_messages,
    observation_text,
    seeded_columns,
    step_without_calls,
    tool_result,
)
from yeto.rl.agents.multi_turn import Outcome, checked_reward
from yeto.rl.agents.recorder import Turn
from yeto.rl.agents.user_threads import UserError
from yeto.rl.samples import Message, Prompt

_FULL_SECONDS = 0.2  # Between attempts while all sessions of the server are in use.
_CONNECTION_ERRORS = (aiohttp.ClientError, OSError)
_FORMAT_ERRORS = (AttributeError, KeyError, TypeError, ValueError)


class _Refused(UserError):
    def __init__(self, error: Any) -> None:
        super().__init__(f"the OpenEnv server reports {error['code']}: {error['message']}")
        self.code = error["code"]
        self.details = error.get("errors")


class OpenEnv:
    """The server's action schema decides what a reply is: calls of its MCP tools, the value of the
    action's one text field, or the action as JSON."""

    def __init__(self, url: str, http: aiohttp.ClientSession, settings: Settings = None) -> None:
        self._settings = settings or {}
        self._url, self._http = url.rstrip("/"), http
        self._socket: Any = None
        self._tools: Tools | None = None
        self._text_field = ""
        self._metadata: dict[str, Any] = {}

    async def reset(self, prompt: Prompt) -> tuple[Sequence[Message], Tools | None]:
        try:
            async with self._http.get(f"{self._url}/schema", raise_for_status=True) as response:
                action = (await response.json())["action"]
            values = {**seeded_columns(prompt), **self._settings}
            first = await self._connect(values)
            fields = {k: v for k, v in action["properties"].items() if k != "metadata"}
            needed = action.get("required") or list(fields)
            if not fields or "tool_name" in fields:
                listed = await self._ask("step", {"type": "list_tools"})
                self._tools = [_function(tool) for tool in listed["observation"]["tools"]]
            elif len(needed) == 1 and fields[needed[0]].get("type") == "string":
                self._text_field = needed[0]
            return first_messages(prompt, _shown(first["observation"])), self._tools
        except (*_CONNECTION_ERRORS, *_FORMAT_ERRORS) as error:
            raise self._unusable(error) from None

    async def step(self, turn: Turn) -> Step:
        try:
            return await (self._call_tools(turn) if self._tools else self._act(turn))
        except (*_CONNECTION_ERRORS, *_FORMAT_ERRORS) as error:
            raise self._unusable(error) from None

    async def finish(self) -> Outcome:
        return Outcome(None, self._metadata)

    async def close(self) -> None:
        if self._socket is not None:
            with suppress(*_CONNECTION_ERRORS):
                await self._socket.send_json({"type": "close"})
            await self._socket.close()

    async def _connect(self, arguments: dict[str, Any]) -> Any:
        while True:
            self._socket = await self._http.ws_connect(f"{self._url}/ws")
            try:
                return await self._ask("reset", arguments)
            except _Refused as error:
                if error.code != "CAPACITY_REACHED":
                    raise
            await self._socket.close()
            await asyncio.sleep(_FULL_SECONDS)

    async def _ask(self, kind: str, data: dict[str, Any]) -> Any:
        with suppress(*_CONNECTION_ERRORS):  # A server that is full says so and hangs up.
            await self._socket.send_str(json.dumps({"type": kind, "data": data}, default=str))
        answer = await self._socket.receive_json()
        if answer["type"] == "error":
            raise _Refused(answer["data"])
        self._metadata = answer["data"].get("metadata") or self._metadata
        return answer["data"]

    async def _act(self, turn: Turn) -> Step:
        text = turn.reply.content
        action = {self._text_field: text} if self._text_field else None
        with suppress(ValueError):
            action = action or parse_json(text[text.find("{") : text.rfind("}") + 1])
        if not action:
            return Step([{"role": "user", "content": "Answer with a JSON object."}], None, False)
        try:
            result = await self._ask("step", action)
        except _Refused as error:
            if error.code != "VALIDATION_ERROR":
                raise
            problems = "; ".join(f"{one['loc']}: {one['msg']}" for one in error.details)
            return Step([{"role": "user", "content": f"Invalid action: {problems}"}], None, False)
        message = {"role": "user", "content": _shown(result["observation"])}
        return Step([message], checked_reward(result["reward"]), result["done"])

    async def _call_tools(self, turn: Turn) -> Step:
        if not turn.reply.calls:
            return step_without_calls(turn)
        messages, total, done = [], None, False
        calls = zip(turn.reply.calls, turn.message.get("tool_calls", ()), strict=True)
        for (name, arguments), call in calls:
            action = {"type": "call_tool", "tool_name": name, "arguments": arguments}
            result = await self._ask("step", action)
            messages.append(tool_result(call, _tool_text(result["observation"])))
            if (reward := checked_reward(result["reward"])) is not None:
                total = (total or 0.0) + reward
            if done := result["done"]:
                break
        return Step(messages, total, done)

    def _unusable(self, error: Exception) -> UserError:
        return UserError(f"{self._url} does not answer as an OpenEnv server: {error!r}")


def _function(tool: Any) -> dict[str, Any]:
    function = {key: tool[key] for key in ("name", "description")}
    return {"type": "function", "function": function | {"parameters": tool["input_schema"]}}


def _shown(observation: dict[str, Any]) -> str:
    """A single field is shown as it is, and several as JSON."""
    fields = {key: value for key, value in observation.items() if key != "metadata"}
    return (
        observation_text(fields)
        if len(fields) > 1
        else "".join(map(observation_text, fields.values()))
    )


def _tool_text(observation: dict[str, Any]) -> str:
    if error := observation.get("error"):
        return observation_text({"error": error["message"]})
    result = observation.get("result")
    if isinstance(result, dict) and isinstance(result.get("content"), list):  # MCP's own form.
        if any(part.get("type") in ("image", "audio") for part in result["content"]):
            raise UserError("a tool returned an image or a recording, and only text works")
        return "\n".join(part.get("text", "") for part in result["content"])
    return observation_text(result) if "result" in observation else _shown(observation)
