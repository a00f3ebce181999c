# SPDX-License-Identifier: Apache-2.0
"""Serves the model APIs. Each episode has a URL with a token of its own, which ends with it."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from aiohttp import web

from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.learner.log import log
from yeto.rl.agents._access import Address, keep_tokens_out_of_logs, new_token
from yeto.rl.agents.apis.base import MODEL_NAME, Exchange, Json
from yeto.rl.agents.apis.completions import ChatCompletion, Completion
from yeto.rl.agents.apis.messages import Messages
from yeto.rl.agents.apis.responses import Responses
from yeto.rl.agents.recorder import LimitReached, Recorder, Request, Turn
from yeto.rl.agents.replies import Reply

_Api = Callable[[Json, Json], Exchange]
_APIS: dict[str, _Api] = {
    "chat/completions": ChatCompletion,
    "completions": Completion,
    "responses": Responses,
    "messages": Messages,
}
# The trainer computes log-probs for the run's sampling flags, so a request cannot change them.
_SAMPLING = (
    "temperature", "top_p", "top_k", "min_p", "seed", "logit_bias",
    "frequency_penalty", "presence_penalty", "repetition_penalty",
)  # fmt: skip
_KEEP_ALIVE_SECONDS = 1.0
_RETRY_HEADER = "x-stainless-retry-count"  # Sent by the clients of OpenAI and Anthropic.


@dataclass
class _Session:
    recorder: Recorder
    handlers: dict[asyncio.Task[Any], tuple[web.Request, Request]] = field(default_factory=dict)
    stored: Json = field(default_factory=dict)  # By id; it grows only with the episode's turns.

    async def end_earlier_attempt(self, request: Request, is_retry: bool) -> None:
        """A retry can arrive before the handler of the first attempt has been cancelled, and behind
        a proxy that connection may even stay open."""
        same = {task: http for task, (http, asked) in self.handlers.items() if asked == request}
        is_only_attempt = self.recorder.count_turns(request) == 1
        for task, http in same.items():
            is_closed = http.transport is None or http.transport.is_closing()
            if is_closed or (is_retry and is_only_attempt):
                task.cancel()
                await asyncio.wait([task])


class ChatServer:
    def __init__(self, address: Address | None = None, generate: _Api | None = None) -> None:
        """`generate` serves the route of that name, which is not below /v1."""
        self._address, self._generate = address or Address(), generate
        self._sessions: dict[str, _Session] = {}
        self._warned: set[str] = set()
        self._root = ""

    @asynccontextmanager
    async def listen(self, body_bytes_max: int) -> AsyncIterator[None]:
        app = web.Application(client_max_size=body_bytes_max, middlewares=[_api_errors])
        # Anthropic's client and agents for Miles add /v1 themselves.
        for base in ("/{token}/v1", "/{token}/v1/v1"):
            for route, api in _APIS.items():
                app.router.add_post(f"{base}/{route}", partial(self._complete, api))
            app.router.add_post(f"{base}/messages/count_tokens", self._count_tokens)
            app.router.add_get(f"{base}/models", self._models)
        if self._generate:
            app.router.add_post("/{token}/generate", partial(self._complete, self._generate))
        keep_tokens_out_of_logs()
        runner = web.AppRunner(app, access_log=None, handler_cancellation=True, shutdown_timeout=1)
        await runner.setup()
        try:
            await web.SockSite(runner, self._address.bind(), backlog=4096).start()
            self._root = f"http://{self._address.host_in_urls()}:{runner.addresses[0][1]}"
            yield
        finally:
            await runner.cleanup()

    @asynccontextmanager
    async def session(self, recorder: Recorder) -> AsyncIterator[str]:
        """Gives the base URL of an episode. Requests that outlast the episode are cancelled."""
        token = new_token()
        session = self._sessions[token] = _Session(recorder)
        try:
            yield f"{self._root}/{token}/v1"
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

    async def _read(self, api: _Api, http: web.Request) -> tuple[_Session, Exchange]:
        self._session_of(http)
        body = _read_body(await http.read())
        session = self._session_of(http)  # The episode may have ended meanwhile.
        exchange = api(body, session.stored)
        own = session.recorder.sampling
        used = {"temperature": own.temperature, "top_p": own.top_p, "top_k": own.top_k or -1}
        sampling = [one for one in _SAMPLING if exchange.body.get(one) not in (None, used.get(one))]
        for names, why in (
            (sampling, "the --rollout flags set the sampling"),
            (exchange.vendor_tools, "only its vendor's models have that tool"),
        ):
            for name in sorted(set(names) - self._warned):
                self._warned.add(name)
                log.warning(f"the agent's {name} is ignored; {why}")
        return session, exchange

    async def _count_tokens(self, http: web.Request) -> web.Response:
        session, exchange = await self._read(Messages, http)
        return web.json_response({"input_tokens": session.recorder.count_tokens(exchange.request)})

    async def _complete(self, api: _Api, http: web.Request) -> web.StreamResponse:
        session, exchange = await self._read(api, http)
        is_retry = http.headers.get(_RETRY_HEADER, "0") != "0"
        await session.end_earlier_attempt(exchange.request, is_retry)
        self._session_of(http)
        handler = asyncio.create_task(_answer(http, exchange, session.recorder, is_retry))
        session.handlers[handler] = http, exchange.request
        handler.add_done_callback(session.handlers.pop)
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


async def _answer(
    http: web.Request, exchange: Exchange, recorder: Recorder, is_retry: bool
) -> web.StreamResponse:
    was_refused = recorder.refused
    try:
        turn = recorder.begin(exchange.request, is_retry)
    except LimitReached:
        if was_refused or (empty := exchange.response_at_limit()) is None:
            raise
        return web.json_response(empty)
    kind = "text/event-stream" if exchange.streams else "application/json"
    response = web.StreamResponse(headers={"Content-Type": kind})
    filler = b": keep-alive\n\n" if exchange.streams else b" "
    keep_alive = asyncio.create_task(_keep_alive(http, response, filler))
    try:
        if exchange.streams:
            await response.prepare(http)
            await _stream(response, exchange, recorder, turn)
        else:
            await recorder.generate(turn)
            if not response.prepared:
                return web.json_response(exchange.response(turn))
            await response.write(json.dumps(exchange.response(turn)).encode())
    except asyncio.CancelledError:
        recorder.abandon(turn, exchange.streams)
        raise
    except ConnectionError:
        recorder.abandon(turn, exchange.streams)
    except YetoError as error:
        if not response.prepared:
            raise
        body = _error(500, error.what)
        text = exchange.frame(body) if exchange.streams else json.dumps(body)
        await response.write(text.encode())
    finally:
        keep_alive.cancel()
    return response


async def _keep_alive(http: web.Request, response: web.StreamResponse, filler: bytes) -> None:
    """Most clients time out only after a silence. They skip comments between events, and white
    space before JSON."""
    with suppress(ConnectionError):
        while True:
            await asyncio.sleep(_KEEP_ALIVE_SECONDS)
            await response.prepare(http)
            await response.write(filler)


async def _stream(
    stream: web.StreamResponse, exchange: Exchange, recorder: Recorder, turn: Turn
) -> None:
    sent = {True: 0, False: 0}

    async def send(events: Iterable[Json], end: str = "") -> None:
        await stream.write(("".join(map(exchange.frame, events)) + end).encode())

    async def send_text(reply: Reply) -> None:
        for is_reasoning, text in ((True, reply.reasoning), (False, reply.content)):
            if len(text) > sent[is_reasoning]:
                await send(exchange.text_events(text[sent[is_reasoning] :], is_reasoning))
                sent[is_reasoning] = len(text)

    await send(exchange.first_events(turn))
    await recorder.generate(turn, send_text)
    await send_text(turn.reply)
    await send(exchange.last_events(turn), exchange.end_of_stream)


def _error(status: int, message: str, code: str | None = None) -> Json:
    """In a form that the clients of both OpenAI and Anthropic read."""
    kind = "server_error" if status >= 500 else "invalid_request_error"
    error = {"message": message, "type": kind, "param": None, "code": code}
    return {"type": "error", "error": error}


@web.middleware
async def _api_errors(request: web.Request, handler: Any) -> web.StreamResponse:
    code = None
    try:
        return await handler(request)
    except web.HTTPNotFound:
        status, message = 404, f"there is no such route; use /{', /'.join(_APIS)} or /models"
    except web.HTTPException as error:
        status, message = error.status, error.text or error.reason
    except LimitReached as error:
        # Agents recognise a full context by the code, or by one of the vendors' two phrases.
        status, code = 400, "context_length_exceeded"
        message = f"{error}, so this prompt is too long and exceeds the configured limit"
    except YetoError as error:
        status = 400 if error.code in ("E_DATA", "E_MODEL", "E_RANGE") else 500
        message = "; ".join(filter(None, [error.what, error.hint]))
    return web.json_response(_error(status, message, code), status=status)
