# SPDX-License-Identifier: Apache-2.0
"""`yeto serve`: RL's API server in front of an engine, or of a server at a URL."""

import asyncio
import json
import secrets
import sys
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import aiohttp
from aiohttp import web

from yeto.bridge.chat import api_key
from yeto.errors import YetoError
from yeto.inference.address import Address, listen
from yeto.inference.clients import claude_command, codex_command
from yeto.inference.models import Models, Serving, open_results
from yeto.inference.report import joined_notes
from yeto.inference.request import Request, say
from yeto.inference.request_images import RequestImages, with_marked_images
from yeto.inference.request_prompts import PromptForm
from yeto.inference.responder import Responder, ServedModel
from yeto.inference.sampling import requested_sampling
from yeto.inference.server import Server, require_url
from yeto.inference.text_streams import EngineStream, TextStream, UrlStream
from yeto.rl.agents.api_server import Api, ApiServer
from yeto.rl.agents.apis.base import Exchange, Json
from yeto.rl.agents.replies import ReplyParser
from yeto.terminal import show_controls
from yeto.text._image_limits import ImageLimits

_BODY_BYTES_MAX = 64 << 20  # Clients send images in base64.
# Of the responses and their items that later requests can name. The oldest go first.
_STORED_MAX, _STORED_BYTES_MAX = 1000, 64 << 20
_SAMPLING_FLAGS = "temperature", "top_p", "top_k", "seed"

_IsUp = Callable[[], Awaitable[bool]]  # Whether the engine can generate now.
_Opened = tuple[dict[str, ServedModel], _IsUp]


class _ResultServer(ApiServer):
    def __init__(
        self, served: dict[str, ServedModel], is_up: _IsUp, request: Request, address: Address
    ) -> None:
        super().__init__()
        self._served, self._is_up, self._address = served, is_up, address
        self._key = api_key(request.api_key_env).encode()
        self.model_names = list(served)
        self.routes = [web.get("/health", self._health)]
        # Agents send fixed sampling settings, which the user can change only with our flags.
        flags = {name: getattr(request, name) for name in _SAMPLING_FLAGS}
        self._overridden = {name: value for name, value in flags.items() if value is not None}
        self._stored: Json = {}
        self._sizes: dict[str, int] = {}

    def admit(self, http: web.Request) -> Json:
        self._address.check_sender(http)
        if self._key and not self._has_key(http):
            raise web.HTTPUnauthorized(text="the API key is not that of --api-key-env")
        self._forget_oldest()
        return self._stored

    async def _health(self, _: web.Request) -> web.Response:
        """Anyone may ask, so it gives no cause."""
        if await self._is_up():
            return web.json_response({"status": "ok"})
        return web.json_response({"status": "unavailable"}, status=503)

    def _has_key(self, http: web.Request) -> bool:
        bearer = http.headers.get("Authorization", "").partition(" ")[2]
        given = (
            one.encode(errors="replace") for one in (bearer, http.headers.get("x-api-key", ""))
        )
        return any(secrets.compare_digest(one, self._key) for one in given)

    def _forget_oldest(self) -> None:
        stored, sizes = self._stored, self._sizes
        sizes.update({name: len(json.dumps(stored[name])) for name in stored.keys() - sizes.keys()})
        while len(stored) > _STORED_MAX or sum(sizes.values()) > _STORED_BYTES_MAX:
            oldest = next(iter(stored))
            del stored[oldest], sizes[oldest]

    def exchange(self, api: Api, body: Json, stored: Json) -> Exchange:
        return api(with_marked_images(body), stored, is_recorded=False)

    async def responder(self, http: web.Request, exchange: Exchange) -> Responder:
        exchange.fields.refuse_unknown(exchange.body)
        exchange.model = self.find_model(exchange.body.get("model"))
        model, settings = self._served[exchange.model], exchange.body | self._overridden
        vocabulary = model.chat.tokenizer.backend.get_vocab_size()
        sampling = requested_sampling(settings, model.sampling, vocabulary)
        # A huge prompt takes seconds to tokenize.
        return await asyncio.to_thread(Responder, model, sampling, exchange)


def _check_several(results: list[Models]) -> None:
    first = results[0]
    request, base = first.request, first.sides[-1]
    for flag, is_given in ("--url", request.url), ("--nf4-base", request.nf4_base):
        if is_given:
            raise YetoError("E_CONFLICT", f"{flag} takes one result", hint="serve each one alone")
    has_images, limits = RequestImages(first).processor, ImageLimits.of(first.options.recipe)
    for models in results:
        side, hint = models.sides[-1], "serve it alone, on another --port"
        if not side.adapter:
            what = f"{side.name} is a whole model, and only adapters can be served together"
        elif side.weights != base.weights:
            what = f"{side.name} has the base {side.model.place}, not {base.model.place}"
            hint += "; if these are copies of one model, name it with --base"
        elif has_images and ImageLimits.of(models.options.recipe) != limits:
            what = f"{side.name} was trained with another image size than {base.name}"
        elif not first.engine_applies(side):
            what = f"{request.engine} cannot apply {side.name} without merging it into the base"
            hint += "; hf applies plain LoRA, and SGLang needs a GPU for any adapter"
        else:
            continue
        raise YetoError("E_CONFLICT", what, hint=hint)


def _base_of(models: Models) -> Models:
    """With its own tokenizer and template."""
    request = replace(models.request, result=str(models.sides[-1].model.path))
    return Models(request, models.scratch, name="base")


def _served(models: Models, stream: TextStream, context: int, images: RequestImages) -> ServedModel:
    chat, sampling = models.chat, models.interactive_sampling()
    return ServedModel(
        stream, chat, ReplyParser(chat), sampling, context, PromptForm(models, images)
    )


async def _open_url(models: Models, stack: AsyncExitStack) -> _Opened:
    request = models.request
    server = Server(request, models.options)
    context = min(models.length_max, server.context() or models.length_max)
    http = await stack.enter_async_context(aiohttp.ClientSession(trust_env=True))
    stream = UrlStream(http, server, request, models.chat)
    model = _served(models, stream, context, RequestImages(models))
    return {request.names[0]: model}, partial(server.is_up, http)


async def _open_engine(results: list[Models], stack: AsyncExitStack) -> _Opened:
    first = results[0]
    sides = [models.sides[-1] for models in results]
    images, context = RequestImages(first), first.length_max
    serving = Serving(first, first.interactive_sampling(), context, images.processor, sides)
    stack.push_async_callback(serving.close)
    is_alone = len(results) == 1
    await (serving.activate(serving.sides[0]) if is_alone else serving.activate_all())
    served = {}
    for models in results:
        model = _served(models, EngineStream(serving.pool, models.chat), context, images)
        if models.result.adapter and not is_alone:
            model = replace(model, sampling=replace(model.sampling, adapter=models.name))
        served[first.request.names[0] if is_alone else models.name] = model

    async def is_up() -> bool:
        return not serving.pool.note

    return served, is_up


def _announce(first: Models, served: dict[str, ServedModel], root: str) -> None:
    request, model = first.request, next(iter(served.values()))
    commands = {}
    if len(served) > 1:
        say("note: for the commands that connect Codex and Claude Code, serve one result alone")
    elif model.parser.reads_calls:
        commands["codex"] = codex_command(first.result, root, model.context, request.api_key_env)
        commands["claude"] = claude_command(first.result, root, request.api_key_env)
    else:
        say("note: Codex and Claude Code cannot use this model, whose template has no tool calls")
    if request.o != "table":
        about = {"schema": "yeto.serve/1", "url": f"{root}/v1", "context": model.context}
        request.print_json(about | {"commands": commands, "models": list(served)})
        return
    print(f"serving at {root}/v1 with a context of {model.context:,} tokens; Ctrl-C stops")
    if len(served) > 1:
        print(show_controls(f"models: {', '.join(served)}"))
    for name, command in zip(("Codex", "Claude Code"), commands.values(), strict=False):
        print(f"connect {name} with:\n  {command}")
    sys.stdout.flush()


async def _serve(results: list[Models], address: Address) -> None:
    first = results[0]
    async with AsyncExitStack() as stack:
        opening = _open_url(first, stack) if first.request.url else _open_engine(results, stack)
        served, is_up = await opening
        server = _ResultServer(served, is_up, first.request, address)
        await stack.enter_async_context(server.serving(address.listener, _BODY_BYTES_MAX))
        _announce(first, served, address.root)
        await asyncio.Event().wait()


def run(request: Request, scratch: Path) -> None:
    api_key(request.api_key_env)  # A missing key is reported before the model loads.
    require_url(request)
    address = listen(request)
    with address.listener:
        results = open_results(request, scratch, fetch_weights=not request.url)
        if len(results) > 1:
            _check_several(results)
            results.append(_base_of(results[0]))
        for models in results:
            if why := models.why_plain:
                models.notes.append(f"{why}, so it continues a request's last message as text")
        for note in joined_notes({models.name: models.notes for models in results}):
            say(f"note: {note}")
        asyncio.run(_serve(results, address))
