# SPDX-License-Identifier: Apache-2.0
"""The two sources of generated text for `yeto serve`: an engine of ours, and a server at a URL.

Both are given token ids, so that the prompt never depends on the server's template engine.
"""

import asyncio
import json
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import NamedTuple

import aiohttp
from tokenizers.decoders import DecodeStream

from yeto.bridge.chat import api_key, without_key
from yeto.errors import YetoError
from yeto.inference.request import Request
from yeto.inference.server import Server
from yeto.rl.engines import Pool
from yeto.rl.ports import NewToken, Sampling
from yeto.rl.prompts.chat import ChatTokenizer

_ERROR_CHARACTERS_MAX = 500


class Piece(NamedTuple):
    text: str  # With special tokens. It may hold a stop token, or end without one.
    has_stopped: bool = False  # The model has ended its reply.


TextStream = Callable[[Sequence[int], Sampling], AsyncGenerator[Piece, None]]


class EngineStream:
    def __init__(self, pool: Pool, chat: ChatTokenizer) -> None:
        self._pool, self._backend = pool, chat.tokenizer.backend

    async def __call__(self, ids: Sequence[int], sampling: Sampling) -> AsyncGenerator[Piece, None]:
        # SentencePiece drops the space at the start of a text, so the decoder begins in the prompt.
        decoder = DecodeStream(list(ids[-1:]), skip_special_tokens=False)
        tokens: asyncio.Queue[NewToken | None] = asyncio.Queue()  # At most `sampling.max_tokens`.
        call = asyncio.create_task(self._pool.generate(ids, sampling, tokens.put_nowait))
        call.add_done_callback(lambda _: tokens.put_nowait(None))
        try:
            while (token := await tokens.get()) is not None:
                if token.id not in sampling.stop_ids:
                    yield Piece(decoder.step(self._backend, token.id) or "")
            yield Piece("", call.result().finish == "stop")
        finally:
            call.cancel()


class UrlStream:
    """The Completions API of llama.cpp, vLLM or SGLang. Each ignores the others' fields."""

    def __init__(
        self, http: aiohttp.ClientSession, server: Server, request: Request, chat: ChatTokenizer
    ) -> None:
        self._http, self._url, self._model = http, f"{server.url}/completions", server.model
        self._key = api_key(request.api_key_env)
        self._timeout = aiohttp.ClientTimeout(sock_read=request.request_timeout)
        template = chat.template.source if chat.template else ""
        added = chat.tokenizer.added_tokens().items()
        self._markers = [text for i, text in added if text in template or i in chat.stop_ids]

    async def __call__(self, ids: Sequence[int], sampling: Sampling) -> AsyncGenerator[Piece, None]:
        body = {
            "model": self._model,
            "prompt": list(ids),
            "stream": True,
            "max_tokens": sampling.max_tokens,
            "temperature": sampling.temperature,
            "top_p": sampling.top_p,
            "top_k": sampling.top_k or -1,
            "min_p": 0,
            "stop_token_ids": list(sampling.stop_ids),
            # Calls and reasoning are often marked with special tokens, which servers would remove.
            "skip_special_tokens": False,
            "spaces_between_special_tokens": False,
            "preserved_tokens": self._markers,
            **sampling.adjustments,
        }
        if "repetition_penalty" in body:
            body["repeat_penalty"] = body["repetition_penalty"]
        if sampling.seed is not None:
            body["seed"] = sampling.seed
        headers = {"Authorization": f"Bearer {self._key}"} if self._key else {}
        try:
            async with self._http.post(
                self._url, json=body, headers=headers, timeout=self._timeout, allow_redirects=False
            ) as response:
                if response.status != 200:
                    said = await response.text(errors="replace")
                    raise self._failure(f"returned HTTP {response.status}: {said}")
                async for line in response.content:
                    if line.startswith(b"data: {"):
                        piece, is_last = self._read_event(line.removeprefix(b"data: "))
                        yield piece
                        if is_last:
                            return
        except (aiohttp.ClientError, TimeoutError) as error:
            raise self._failure(f"did not respond: {error!r}") from None
        raise self._failure("ended its stream in the middle of a reply")

    def _read_event(self, event: bytes) -> tuple[Piece, bool]:
        try:
            choice = json.loads(event)["choices"][0]
            reason = choice.get("finish_reason")
            return Piece(choice["text"] or "", reason == "stop"), reason in ("stop", "length")
        except (LookupError, TypeError, ValueError):
            raise self._failure(f"sent {event.decode(errors='replace').strip()}") from None

    def _failure(self, what: str) -> YetoError:
        what = without_key(f"the server at {self._url} {what}", self._key)[:_ERROR_CHARACTERS_MAX]
        hint = "read its log; it must take token ids, as llama.cpp, vLLM and SGLang do"
        return YetoError("E_UNREACHABLE", what, hint=hint)
