# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.engines.hf_server`: the HTTP server of the `hf` engine. hf.py is its client.

The model runs in one worker thread, so the server answers while it computes. If the model raises
during generation, the server ends, and the pool restarts it. A server that shares its weights with
a trainer runs in the trainer's process.
"""

import argparse
import asyncio
import base64
import gc
import json
import os
import secrets
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Any, TypeVar

from aiohttp import web

from yeto.engines.grammars import Matchers
from yeto.engines.hf_decoder import Decoder, Request, Token
from yeto.engines.hf_model import Model, without_gradients
from yeto.engines.server import KEY_VARIABLE
from yeto.engines.settings import Settings
from yeto.errors import YetoError
from yeto.generation import Sampling
from yeto.learner.process.full_disk import protect_log
from yeto.text._image_limits import ImageLimits
from yeto.text.images import ImageReader
from yeto.text.processor import ImageInput

_T = TypeVar("_T")
_GATHER_SECONDS = 0.01  # An idle server waits until no request has arrived for this long.
_GATHER_ROUNDS = 10
_PREFILL_TOKENS = 4096
_PROGRESS_SECONDS = 3
_EVENT_SECONDS = 0.05  # With a fast model, an event for each token costs more than the token.


class Service:
    def __init__(
        self,
        model: Model,
        decoder: Decoder,
        key: str,
        matchers: Matchers,
        reader: ImageReader | None = None,
    ) -> None:
        self._matchers = matchers
        self._reader = reader
        self._model = model
        self._decoder = decoder
        self._authorization = f"Bearer {key}".encode()
        self._worker = ThreadPoolExecutor(1)
        self._arrived: list[Request] = []
        self._has_arrivals = asyncio.Event()
        self._outputs: dict[Request, asyncio.Queue[Token | None]] = {}

    async def serve(self, host: str, port: int) -> None:
        app = web.Application(middlewares=[self._authorize], client_max_size=1 << 30)
        app.router.add_get("/health", self._health)
        controls = self._load, self._add, self._sleep, self._wake
        for handler in (self._generate, self._score, *controls):
            app.router.add_post(handler.__name__.replace("_", "/"), handler)
        runner = web.AppRunner(app, handler_cancellation=True, access_log=None, shutdown_timeout=1)
        await runner.setup()
        try:
            await web.TCPSite(runner, host, port, backlog=4096).start()
            await self._decode()
        finally:
            await self._drop_requests()
            await runner.cleanup()

    async def _decode(self) -> None:
        while await self._has_arrivals.wait():
            for _ in range(_GATHER_ROUNDS):
                self._has_arrivals.clear()
                await asyncio.sleep(_GATHER_SECONDS)
                if not self._has_arrivals.is_set():
                    break
            while True:
                new, self._arrived = self._arrived, []
                self._has_arrivals.clear()
                tokens = await self._compute(self._steps, new)
                if not tokens:
                    break
                for token in tokens:
                    if output := self._outputs.get(token.request):
                        output.put_nowait(token)

    def _steps(self, new: list[Request]) -> list[Token]:
        """Decodes until a request arrives or ends, or the next events are due."""
        due, tokens = time.monotonic() + _EVENT_SECONDS, list[Token]()
        while step := self._decoder.step(new):
            tokens += step
            if new or self._arrived or any(t.is_last for t in step) or time.monotonic() >= due:
                break
        return tokens

    async def _compute(self, function: Callable[..., _T], *arguments: Any) -> _T:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._worker, without_gradients(function), *arguments)

    @web.middleware
    async def _authorize(self, request: web.Request, handler: Any) -> Any:
        given = request.headers.get("Authorization", "").encode(errors="replace")
        if not secrets.compare_digest(given, self._authorization):
            raise web.HTTPUnauthorized(text=f"the key differs from the server's {KEY_VARIABLE}")
        try:
            return await handler(request)
        except YetoError as error:
            raise web.HTTPInternalServerError(text=error.text()) from error

    def _checked(self, ids: Any) -> list[int]:
        size = self._model.vocabulary
        if not (ids and all(isinstance(token, int) and 0 <= token < size for token in ids)):
            raise web.HTTPBadRequest(text=f"token ids must be from 0 to {size - 1}")
        return list(ids)

    def _images(self, body: dict[str, Any]) -> tuple[ImageInput, ...]:
        """Takes them out of a request."""
        if not (files := body.pop("images", None)):
            return ()
        if self._reader is None:
            raise web.HTTPBadRequest(text="images need a server that was started with --processor")
        return tuple(
            self._reader.stored_input(key, (width, height), partial(base64.b64decode, data))
            for key, (width, height), data in files
        )

    async def _matcher(self, grammar: str, stop_ids: Sequence[int]) -> Any:
        try:
            return await asyncio.to_thread(self._matchers.new, grammar, self._checked(stop_ids))
        except (ImportError, ValueError) as error:
            raise web.HTTPBadRequest(text=f"a schema cannot be enforced: {error}") from None

    async def _health(self, _: web.Request) -> web.Response:
        return web.Response()

    async def _generate(self, http: web.Request) -> web.StreamResponse:
        body = await http.json()
        ids, images, sampling = self._checked(body.pop("ids")), self._images(body), Sampling(**body)
        if not (sampling.temperature > 0 and 0 < sampling.top_p <= 1 and sampling.top_k >= 0):
            raise web.HTTPBadRequest(text="temperature, top_p or top_k is out of range")
        if biases := sampling.adjustments.get("logit_bias"):
            self._checked(list(map(int, biases)))
        request = Request(ids, sampling, images=images)
        if sampling.grammar:
            request.matcher = await self._matcher(sampling.grammar, sampling.stop_ids)
        output = self._outputs[request] = asyncio.Queue()
        self._arrived.append(request)
        self._has_arrivals.set()
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        try:
            await response.prepare(http)
            await self._send_tokens(output, response)
        except ConnectionError:
            pass  # The pool closes streams before each activation.
        finally:
            request.done = True
            del self._outputs[request]
        return response

    async def _send_tokens(
        self, output: asyncio.Queue[Token | None], response: web.StreamResponse
    ) -> None:
        while True:
            progress = self._model.progress
            try:
                async with asyncio.timeout(_PROGRESS_SECONDS):
                    queued = [await output.get()]
            except TimeoutError:
                if self._model.progress != progress:
                    await response.write(b'data: {"tokens": []}\n\n')
                continue
            queued += [output.get_nowait() for _ in range(output.qsize())]
            tokens = list(filter(None, takewhile(bool, queued)))  # None ends the stream.
            event: dict[str, Any] = {"tokens": [[one.id, one.logprob, one.top] for one in tokens]}
            if tokens and tokens[-1].error:
                why = f"the schema cannot be enforced: {tokens[-1].error}"
                event = {"error": {"code": 400, "message": why}}
            await response.write(f"data: {json.dumps(event)}\n\n".encode())
            if len(tokens) < len(queued) or tokens[-1].is_last:
                return

    async def _score(self, http: web.Request) -> web.Response:
        body = await http.json()
        ids = self._checked(body["ids"])
        if images := self._images(body):
            found = await self._compute(self._model.score_response, ids, images, body["start"])
            return web.json_response(found)
        return web.json_response(await self._compute(self._model.score, ids))

    async def _drop_requests(self) -> None:
        for request, output in self._outputs.items():
            request.done = True
            output.put_nowait(None)
        await self._compute(self._decoder.clear)

    async def _load(self, http: web.Request) -> web.Response:
        body = await http.json()
        await self._drop_requests()
        if body["model"]:
            await self._compute(self._model.load, Path(body["model"]))
        await self._compute(self._model.set_adapter, body["adapter"] and Path(body["adapter"]))
        return web.Response()

    async def _add(self, http: web.Request) -> web.Response:
        body = await http.json()
        await self._compute(self._model.add_adapter, body["name"], Path(body["adapter"]))
        return web.Response()

    async def _sleep(self, http: web.Request) -> web.Response:
        body = await http.json() if http.can_read_body else {}
        await self._drop_requests()
        await self._compute(self._model.sleep, body.get("keep", True))
        return web.Response()

    async def _wake(self, _: web.Request) -> web.Response:
        await self._compute(self._model.wake)
        return web.Response()


async def serve_shared(settings: Settings, key: str, port: int) -> None:
    """Serves `settings.shared_model` until it is cancelled, and leaves it without an adapter."""
    model, limits = settings.shared_model, ImageLimits.of(settings.options.recipe)
    reader = ImageReader(settings.base, *limits) if settings.processor else None
    decoder = Decoder(model, settings.batch_size, _PREFILL_TOKENS)
    matchers = Matchers(settings.base, model.vocabulary)
    try:
        await Service(model, decoder, key, matchers, reader).serve("127.0.0.1", port)
    finally:
        model.sleep()


def main() -> int:
    parser = argparse.ArgumentParser(description="Yeto's rollout engine on Transformers.")
    parser.add_argument("--model", type=Path, required=True)
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    parser.add_argument("--dtype", choices=["float32", "bfloat16", "float16"], default="float32")
    parser.add_argument("--batch-size", type=int, default=64, help="responses at once")
    parser.add_argument(
        "--prefill-tokens", type=int, default=_PREFILL_TOKENS, help="prompt tokens per step"
    )
    parser.add_argument("--memory-fraction", type=float, help="share of the GPU's memory")
    parser.add_argument("--tokenizer", type=Path, help="its folder, if not that of the model")
    parser.add_argument("--processor", type=Path, help="the folder of the image processor")
    parser.add_argument("--image-max-tokens", type=int)
    parser.add_argument("--image-max-pixels", type=int)
    parser.add_argument("--conventions")
    parser.add_argument("--trust-remote-code", action="store_true")
    arguments = parser.parse_args()
    protect_log()
    if not (key := os.environ.get(KEY_VARIABLE)):
        parser.error(f"set {KEY_VARIABLE} to the key that clients must send")
    if arguments.memory_fraction:
        import torch

        torch.cuda.set_per_process_memory_fraction(arguments.memory_fraction)
    gc.freeze()  # Collections need not visit the libraries' objects again.
    try:
        model = Model(
            arguments.model, arguments.device, arguments.dtype, arguments.trust_remote_code
        )
    except YetoError as error:
        sys.stderr.write(error.text())
        return error.exit_code
    limits = ImageLimits.of(vars(arguments))
    reader = arguments.processor and ImageReader(arguments.processor, *limits)
    decoder = Decoder(model, arguments.batch_size, arguments.prefill_tokens)
    matchers = Matchers(arguments.tokenizer or arguments.model, model.vocabulary)
    service = Service(model, decoder, key, matchers, reader)
    asyncio.run(service.serve(arguments.host, arguments.port))
    return 0


if __name__ == "__main__":
    sys.exit(main())
