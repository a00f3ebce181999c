# SPDX-License-Identifier: Apache-2.0
"""The OpenAI-compatible server on loopback. Each episode has a URL with a token of its own."""

import asyncio
import json
import secrets
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web

from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.learner.log import log
from yeto.rl.agents.recorder import LimitReached, Recorder, Request, Turn
from yeto.rl.agents.replies import Reply

MODEL_NAME = "policy"
_STOP_STRINGS_MAX, _STOP_CHARACTERS_MAX = 16, 256
# The trainer computes log-probs for the run's sampling flags, so a request cannot change them.
_SAMPLING = (
    "temperature", "top_p", "top_k", "min_p", "seed", "logit_bias",
    "frequency_penalty", "presence_penalty", "repetition_penalty",
)  # fmt: skip
# Parameters that are supported with these values only.
_FIXED: dict[str, tuple[Any, ...]] = {
    "n": (1,),
    "tool_choice": ("auto", "none"),
    "response_format": ({"type": "text"},),
    "logprobs": (False,),
    "functions": (),
}


@dataclass
class _Session:
    recorder: Recorder
    handlers: set[asyncio.Task[Any]] = field(default_factory=set)


class ChatServer:
    def __init__(self) -> None:
        self._sessions: dict[str, _Session] = {}
        self._warned: set[str] = set()
        self._port = 0

    @asynccontextmanager
    async def listen(self, body_bytes_max: int) -> AsyncIterator[None]:
        app = web.Application(client_max_size=body_bytes_max, middlewares=[_openai_errors])
        for base in ("/{token}/v1", "/{token}/v1/v1"):  # Agents for Miles add /v1 themselves.
            app.router.add_post(f"{base}/chat/completions", self._complete)
            app.router.add_get(f"{base}/models", self._models)
        runner = web.AppRunner(app, access_log=None, handler_cancellation=True, shutdown_timeout=1)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0, backlog=4096).start()
            self._port = runner.addresses[0][1]
            yield
        finally:
            await runner.cleanup()

    @asynccontextmanager
    async def session(self, recorder: Recorder) -> AsyncIterator[str]:
        """Gives the base URL of an episode. Requests that outlast the episode are cancelled."""
        token = secrets.token_urlsafe(24)
        session = self._sessions[token] = _Session(recorder)
        try:
            yield f"http://127.0.0.1:{self._port}/{token}/v1"
        finally:
            del self._sessions[token]
            for handler in session.handlers:
                handler.cancel()
            await asyncio.gather(*session.handlers, return_exceptions=True)

    def _session_of(self, http: web.Request) -> _Session:
        if session := self._sessions.get(http.match_info["token"]):
            return session
        raise web.HTTPUnauthorized(text="this URL belongs to no running episode")

    async def _models(self, http: web.Request) -> web.Response:
        self._session_of(http)
        model = {"id": MODEL_NAME, "object": "model", "created": 0, "owned_by": "yeto"}
        return web.json_response({"object": "list", "data": [model]})

    async def _complete(self, http: web.Request) -> web.StreamResponse:
        self._session_of(http)
        body = _read_body(await http.read())
        session = self._session_of(http)  # The episode may have ended meanwhile.
        for name in _SAMPLING:
            if body.get(name) is not None and name not in self._warned:
                self._warned.add(name)
                log.warning(f"the agent's {name} is ignored; the --rollout flags set the sampling")
        turn = session.recorder.begin(_request_in(body))
        answer = _stream if body.get("stream") else _respond
        handler = asyncio.create_task(answer(http, body, session.recorder, turn))
        session.handlers.add(handler)
        handler.add_done_callback(session.handlers.discard)
        return await handler


def _read_body(content: bytes) -> dict[str, Any]:
    try:
        body = parse_json(content)
        json.dumps(body, ensure_ascii=False).encode()  # Tokenizers fail on a lone surrogate.
    except ValueError as error:
        raise web.HTTPBadRequest(text=f"the body is not valid JSON: {error}") from None
    if not isinstance(body, dict):
        raise web.HTTPBadRequest(text="the body must be a JSON object")
    return body


def _request_in(body: dict[str, Any]) -> Request:
    def check(name: str, is_valid: bool, expected: str) -> None:
        if not is_valid:
            raise web.HTTPBadRequest(text=f"{name} must be {expected}")

    def objects(value: Any, key: str) -> bool:
        return isinstance(value, list) and all(isinstance(v, dict) and key in v for v in value)

    for name, values in _FIXED.items():
        allowed = " or ".join([*map(json.dumps, values), "left out"])
        check(name, body.get(name) in (None, *values), f"{allowed} in training")
    messages, tools = body.get("messages") or None, body.get("tools") or []
    check("messages", objects(messages, "role"), "a list of objects with a role")
    check("tools", objects(tools, "function"), "a list of function tools")
    limits = [body.get(name) for name in ("max_completion_tokens", "max_tokens")]
    most = next((limit for limit in limits if limit is not None), None)
    check("max_tokens", most is None or (type(most) is int and most > 0), "a positive integer")
    stop = body.get("stop") or []
    stop = stop if isinstance(stop, list) else [stop]
    short = all(isinstance(one, str) and 0 < len(one) <= _STOP_CHARACTERS_MAX for one in stop)
    expected = f"at most {_STOP_STRINGS_MAX} strings of 1 to {_STOP_CHARACTERS_MAX} characters"
    check("stop", short and len(stop) <= _STOP_STRINGS_MAX, expected)
    for name in ("chat_template_kwargs", "stream_options"):
        check(name, isinstance(body.get(name) or {}, dict), "an object")
    arguments = body.get("chat_template_kwargs") or {}
    allows_calls = body.get("tool_choice") != "none"
    return Request(body["messages"], tools or None, allows_calls, most, stop, arguments)


def _head(kind: str) -> dict[str, Any]:
    name = f"chatcmpl-{secrets.token_hex(12)}"
    return {"id": name, "object": kind, "created": int(time.time()), "model": MODEL_NAME}


def _finish_reason(turn: Turn) -> str:
    return "length" if not turn.stopped else "tool_calls" if turn.reply.calls else "stop"


def _usage(turn: Turn) -> dict[str, int]:
    prompt, new = len(turn.context), len(turn.new.ids)
    return {"prompt_tokens": prompt, "completion_tokens": new, "total_tokens": prompt + new}


async def _respond(
    http: web.Request, body: dict[str, Any], recorder: Recorder, turn: Turn
) -> web.StreamResponse:
    await recorder.generate(turn)
    only_calls = turn.reply.calls and not turn.reply.content
    message = turn.message | {"content": None} if only_calls else turn.message
    choice = {"index": 0, "message": message, "finish_reason": _finish_reason(turn)}
    return web.json_response(
        _head("chat.completion") | {"choices": [choice], "usage": _usage(turn)}
    )


async def _stream(
    http: web.Request, body: dict[str, Any], recorder: Recorder, turn: Turn
) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    head = _head("chat.completion.chunk")
    sent = {"reasoning_content": 0, "content": 0}

    async def send(event: dict[str, Any]) -> None:
        await response.write(f"data: {json.dumps(event)}\n\n".encode())

    async def send_delta(delta: dict[str, Any], finish: str | None = None) -> None:
        await send(head | {"choices": [{"index": 0, "delta": delta, "finish_reason": finish}]})

    async def send_text(reply: Reply) -> None:
        for key, text in (("reasoning_content", reply.reasoning), ("content", reply.content)):
            if len(text) > sent[key]:
                await send_delta({key: text[sent[key] :]})
                sent[key] = len(text)

    with suppress(ConnectionError):  # The agent has stopped reading.
        await response.prepare(http)
        await send_delta({"role": "assistant", "content": ""})
        try:
            await recorder.generate(turn, send_text)
        except YetoError as error:
            await send(_error(500, error.what))
            return response
        await send_text(turn.reply)
        for index, call in enumerate(turn.message.get("tool_calls", ())):
            await send_delta({"tool_calls": [{"index": index, **call}]})
        await send_delta({}, _finish_reason(turn))
        if (body.get("stream_options") or {}).get("include_usage"):
            await send(head | {"choices": [], "usage": _usage(turn)})
        await response.write(b"data: [DONE]\n\n")
    return response


def _error(status: int, message: str, code: str | None = None) -> dict[str, Any]:
    kind = "server_error" if status >= 500 else "invalid_request_error"
    return {"error": {"message": message, "type": kind, "param": None, "code": code}}


@web.middleware
async def _openai_errors(request: web.Request, handler: Any) -> web.StreamResponse:
    code = None
    try:
        return await handler(request)
    except web.HTTPException as error:
        status, message = error.status, error.text or error.reason
    except LimitReached as error:
        status, message, code = 400, str(error), "context_length_exceeded"
    except YetoError as error:
        status = 400 if error.code in ("E_DATA", "E_MODEL", "E_RANGE") else 500
        message = "; ".join(filter(None, [error.what, error.hint]))
    return web.json_response(_error(status, message, code), status=status)
