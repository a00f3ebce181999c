# SPDX-License-Identifier: Apache-2.0
"""The HTTP server of the model APIs, for RL's episodes and for `yeto serve`."""

import asyncio
import json
import socket
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any, Protocol

from aiohttp import web

from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.learner.log import log
from yeto.rl.agents.apis.base import MODEL_NAME, Exchange, Json, error_body
from yeto.rl.agents.apis.completions import ChatCompletion, Completion
from yeto.rl.agents.apis.messages import Messages
from yeto.rl.agents.apis.responses import Responses
from yeto.rl.agents.recorder import LimitReached, Request, Turn, error_text
from yeto.rl.agents.replies import Reply

Api = Callable[..., Exchange]  # With the arguments of `Exchange`.
Watcher = Callable[[Reply], Awaitable[None]]
_APIS: dict[str, Api] = {
    "chat/completions": ChatCompletion,
    "completions": Completion,
    "responses": Responses,
    "messages": Messages,
}
_KEEP_ALIVE_SECONDS = 1.0
_INVALID_REQUEST = "E_DATA", "E_MODEL", "E_RANGE"


class UnknownModel(Exception):
    """A request names none of the `model_names`."""


class Responder(Protocol):
    """What generates the replies. `Recorder` describes the members."""

    refused: bool

    def begin(self, request: Request, is_retry: bool = False) -> Turn: ...

    def count_tokens(self, request: Request) -> int: ...

    async def generate(self, turn: Turn, watch: Watcher | None = None) -> None: ...

    def abandon(self, turn: Turn, streamed: bool) -> None: ...


class ApiServer(ABC):
    """A subclass decides who may ask, and who responds."""

    prefix = ""  # Of all routes.
    model_names: Sequence[str] = (MODEL_NAME,)
    routes: Sequence[web.RouteDef] = ()  # Of a subclass. They do not call `admit`.

    def __init__(self, generate: Api | None = None) -> None:
        """`generate` serves the route of that name, which is not below /v1."""
        self._generate = generate

    @abstractmethod
    def admit(self, http: web.Request) -> Json:
        """What earlier responses have stored for this client. Raises HTTPException to refuse."""

    @abstractmethod
    async def responder(self, http: web.Request, exchange: Exchange) -> Responder: ...

    def find_model(self, name: object) -> str:
        """Raises UnknownModel. A single model answers to any name."""
        if len(self.model_names) == 1:
            return self.model_names[0]
        if name not in self.model_names:
            raise UnknownModel(f"model must be one of: {', '.join(self.model_names)}")
        return str(name)

    def exchange(self, api: Api, body: Json, stored: Json) -> Exchange:
        return api(body, stored)

    async def respond(self, http: web.Request, exchange: Exchange) -> web.StreamResponse:
        return await answer(http, exchange, await self.responder(http, exchange), False)

    def note_rejection(self, http: web.Request, why: str) -> None:  # noqa: B027
        """A request for a reply cannot be read, so no responder sees it."""

    @asynccontextmanager
    async def serving(self, listener: socket.socket, body_bytes_max: int) -> AsyncIterator[None]:
        app = web.Application(client_max_size=body_bytes_max, middlewares=[_api_errors])
        app.add_routes(self.routes)
        # Anthropic's client and agents for Miles add /v1 themselves.
        for base in (f"{self.prefix}/v1", f"{self.prefix}/v1/v1"):
            for route, api in _APIS.items():
                app.router.add_post(f"{base}/{route}", partial(self._complete, api))
            app.router.add_post(f"{base}/messages/count_tokens", self._count_tokens)
            app.router.add_get(f"{base}/models", self._models)
            app.router.add_get(f"{base}/models/{{name:.+}}", self._model)
        if self._generate:
            app.router.add_post(f"{self.prefix}/generate", partial(self._complete, self._generate))
        runner = web.AppRunner(app, access_log=None, handler_cancellation=True, shutdown_timeout=1)
        await runner.setup()
        try:
            await web.SockSite(runner, listener, backlog=4096).start()
            yield
        finally:
            await runner.cleanup()

    async def _models(self, http: web.Request) -> web.Response:
        self.admit(http)
        return web.json_response({"object": "list", "data": list(map(_about, self.model_names))})

    async def _model(self, http: web.Request) -> web.Response:
        self.admit(http)
        return web.json_response(_about(self.find_model(http.match_info["name"])))

    async def _read(self, api: Api, http: web.Request) -> Exchange:
        self.admit(http)
        body = _read_body(await http.read())
        return self.exchange(api, body, self.admit(http))  # An episode may have ended meanwhile.

    async def _count_tokens(self, http: web.Request) -> web.Response:
        exchange = await self._read(Messages, http)
        responder = await self.responder(http, exchange)
        return web.json_response({"input_tokens": responder.count_tokens(exchange.request)})

    async def _complete(self, api: Api, http: web.Request) -> web.StreamResponse:
        try:
            exchange = await self._read(api, http)
        except (web.HTTPBadRequest, web.HTTPRequestEntityTooLarge) as error:
            self.note_rejection(http, error.text or error.reason)
            raise
        except YetoError as error:
            self.note_rejection(http, error_text(error))
            raise
        return await self.respond(http, exchange)


def _about(model: str) -> Json:
    """With the fields of both OpenAI's and Anthropic's API."""
    of_openai = {"id": model, "object": "model", "created": 0, "owned_by": "yeto"}
    return of_openai | {
        "type": "model",
        "display_name": model,
        "created_at": "1970-01-01T00:00:00Z",
    }


def _read_body(content: bytes) -> dict[str, Any]:
    try:
        body = parse_json(content)
        json.dumps(body, ensure_ascii=False).encode()  # Tokenizers fail on a lone surrogate.
    except ValueError as error:
        raise web.HTTPBadRequest(text=f"the body is not valid JSON: {error}") from None
    if not isinstance(body, dict):
        raise web.HTTPBadRequest(text="the body must be a JSON object")
    return body


async def answer(
    http: web.Request, exchange: Exchange, responder: Responder, is_retry: bool
) -> web.StreamResponse:
    was_refused = responder.refused
    try:
        turns = [responder.begin(request, is_retry) for request in exchange.requests]
    except LimitReached:
        if was_refused or (empty := exchange.response_at_limit()) is None:
            raise
        return web.json_response(empty)
    kind = "text/event-stream" if exchange.streams else "application/json"
    response = web.StreamResponse(headers={"Content-Type": kind})
    try:
        if exchange.streams:
            await response.prepare(http)
            await _stream(http, response, exchange, responder, turns)
        else:
            with _kept_alive(http, response, lambda: " "):  # Clients skip white space before JSON.
                await _all_of([responder.generate(turn) for turn in turns])
            if not response.prepared:
                return web.json_response(exchange.whole_response(turns))
            await response.write(json.dumps(exchange.whole_response(turns)).encode())
    except asyncio.CancelledError:
        for turn in turns:
            responder.abandon(turn, exchange.streams)
        raise
    except ConnectionError:
        for turn in turns:
            responder.abandon(turn, exchange.streams)
    except YetoError as error:
        log.warning(f"a reply has failed: {error_text(error)}")
        if not response.prepared:
            raise
        if exchange.streams:
            events = exchange.failure_events(error.what)
            await response.write("".join(map(exchange.frame, events)).encode())
        elif http.transport:  # Status 200 is sent, so clients would take any body for a reply.
            http.transport.abort()
    return response


async def _all_of(jobs: Sequence[Awaitable[None]]) -> None:
    """The first failure cancels the others."""
    if len(jobs) == 1:  # Without a task, an episode's tokens are recorded before a cancel returns.
        return await jobs[0]
    tasks = list(map(asyncio.ensure_future, jobs))
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()


@contextmanager
def _kept_alive(
    http: web.Request, response: web.StreamResponse, filler: Callable[[], str]
) -> Iterator[None]:
    """Most clients time out only after a silence."""

    async def send() -> None:
        with suppress(ConnectionError):
            while True:
                await asyncio.sleep(_KEEP_ALIVE_SECONDS)
                await response.prepare(http)
                await response.write(filler().encode())

    task = asyncio.create_task(send())
    try:
        yield
    finally:
        task.cancel()


async def _stream(
    http: web.Request,
    stream: web.StreamResponse,
    exchange: Exchange,
    responder: Responder,
    turns: Sequence[Turn],
) -> None:
    sent: Counter[tuple[Turn, bool]] = Counter()  # Characters of the reasoning and of the content.

    async def send(events: Iterable[Json], end: str = "") -> None:
        await stream.write(("".join(map(exchange.frame, events)) + end).encode())

    async def send_text(turn: Turn, reply: Reply) -> None:
        for is_reasoning, text in ((True, reply.reasoning), (False, reply.content)):
            if new := text[sent[turn, is_reasoning] :]:
                await send(exchange.text_events(turn, new, is_reasoning))
                sent[turn, is_reasoning] = len(text)

    def filler() -> str:
        return "".join(map(exchange.frame, exchange.waiting_events())) or ": keep-alive\n\n"

    await send(event for turn in turns for event in exchange.first_events(turn))
    with _kept_alive(http, stream, filler):
        await _all_of([responder.generate(turn, partial(send_text, turn)) for turn in turns])
    for turn in turns:
        await send_text(turn, turn.reply)
    last = [event for turn in turns for event in exchange.last_events(turn)]
    await send([*last, *exchange.closing_events(turns)], exchange.end_of_stream)


@web.middleware
async def _api_errors(request: web.Request, handler: Any) -> web.StreamResponse:
    code = None
    try:
        return await handler(request)
    except web.HTTPNotFound:
        status, message = 404, f"there is no such route; use /{', /'.join(_APIS)} or /models"
    except web.HTTPException as error:
        status, message = error.status, error.text or error.reason
    except UnknownModel as error:
        status, message, code = 404, str(error), "model_not_found"
    except LimitReached as error:
        # Agents recognise a full context by the code, or by one of the vendors' two phrases.
        status, code = 400, "context_length_exceeded"
        message = f"{error}, so this prompt is too long and exceeds the configured limit"
    except YetoError as error:
        status, message = 400 if error.code in _INVALID_REQUEST else 500, error_text(error)
    return web.json_response(error_body(status, message, code), status=status)
