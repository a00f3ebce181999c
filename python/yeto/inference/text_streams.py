# SPDX-License-Identifier: Apache-2.0
"""The two sources of generated text for `yeto serve`: an engine of ours, and a server at a URL.

Both are given token ids, so that the prompt never depends on the server's template engine.
"""

import asyncio
import json
from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import NamedTuple

import aiohttp
from tokenizers.decoders import DecodeStream

from yeto.bridge.chat import api_key, without_key
from yeto.engines import Pool
from yeto.engines.grammars import on_one_line
from yeto.errors import YetoError
from yeto.generation import NewToken, Sampling
from yeto.inference.request import Request
from yeto.inference.server import Server
from yeto.inference.vocabulary import vocabulary_of
from yeto.rl.agents.apis.base import Json
from yeto.rl.prompts.chat import ChatTokenizer

_ERROR_CHARACTERS_MAX = 500
_FORBIDDEN = -9999  # The log-prob that servers send for minus infinity.


class Piece(NamedTuple):
    text: str  # With special tokens. It may hold a stop token, or end without one.
    has_stopped: bool = False  # The model has ended its reply.
    tokens: int = 0  # How many were generated for it.
    logprobs: Sequence[Json] = ()  # As in Chat Completions, if the sampling asks for them.


def _logprob(token: bytes, logprob: float) -> Json:
    return {"token": token.decode(errors="replace"), "bytes": list(token), "logprob": logprob}


def _with_top(own: Json, others: Iterable[Json], count: int) -> Json:
    """Servers add the token itself to the likeliest, and tokens that a grammar forbids."""
    allowed = (one for one in others if one["logprob"] is not None and one["logprob"] > _FORBIDDEN)
    return own | {"top_logprobs": sorted(allowed, key=lambda one: -one["logprob"])[:count]}


class EngineStream:
    is_foreign = False

    def __init__(self, pool: Pool, chat: ChatTokenizer) -> None:
        self._pool, self._backend = pool, chat.tokenizer.backend
        self._bytes_of = vocabulary_of(chat).bytes_of

    async def __call__(self, ids: Sequence[int], sampling: Sampling) -> AsyncGenerator[Piece, None]:
        # SentencePiece drops the space at the start of a text, so the decoder begins in the prompt.
        decoder = DecodeStream(list(ids[-1:]), skip_special_tokens=False)
        tokens: asyncio.Queue[NewToken | None] = asyncio.Queue()  # At most `sampling.max_tokens`.
        call = asyncio.create_task(self._pool.generate(ids, sampling, tokens.put_nowait))
        call.add_done_callback(lambda _: tokens.put_nowait(None))
        try:
            while (token := await tokens.get()) is not None:
                if token.id in sampling.stop_ids:
                    yield Piece("", True, 1)
                else:
                    text = decoder.step(self._backend, token.id) or ""
                    yield Piece(text, False, 1, self._logprobs(token, sampling.top_logprobs))
            call.result()
        finally:
            call.cancel()

    def _logprobs(self, token: NewToken, count: int | None) -> list[Json]:
        if count is None:
            return []
        own, *top = (_logprob(self._bytes_of(i), value) for i, value in [token[:2], *token.top])
        return [_with_top(own, top, count)]


class UrlStream:
    """The Completions API of llama.cpp, vLLM or SGLang. Each ignores the others' fields."""

    is_foreign = True  # It may take no grammar.

    def __init__(
        self, http: aiohttp.ClientSession, server: Server, request: Request, chat: ChatTokenizer
    ) -> None:
        self._http, self._url, self._model = http, f"{server.url}/completions", server.model
        self._key = api_key(request.api_key_env)
        self._timeout = aiohttp.ClientTimeout(sock_read=request.request_timeout)
        self._is_llama_cpp = server.is_llama_cpp()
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
            "return_token_ids": True,
            **sampling.adjustments,
            **self._constraint(sampling),
        }
        if "repetition_penalty" in body:
            body["repeat_penalty"] = body["repetition_penalty"]
        if sampling.top_logprobs is not None:
            body["logprobs"] = max(sampling.top_logprobs, 1)  # With 0, llama.cpp sends none.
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
                counted = 0
                async for line in response.content:
                    if line.startswith(b"data: {"):
                        piece, is_last = self._read_event(line[6:], sampling, counted)
                        counted += piece.tokens
                        yield piece
                        if is_last:
                            return
        except (aiohttp.ClientError, TimeoutError) as error:
            raise self._failure(f"did not respond: {error!r}") from None
        raise self._failure("ended its stream in the middle of a reply")

    def _constraint(self, sampling: Sampling) -> Json:
        if grammar := sampling.grammar:
            if self._is_llama_cpp:
                what = "llama.cpp can be forced to call only one named tool, with JSON arguments"
                raise YetoError("E_DATA", what, hint="name the tool, or serve without --url")
            return {"structured_outputs": {"grammar": on_one_line(grammar)}, "ebnf": grammar}
        if not sampling.schema:
            return {}
        schema = json.loads(sampling.schema)
        if self._is_llama_cpp:  # SGLang has this field too, but for a string.
            return {"json_schema": schema}
        form = {"type": "json_schema", "json_schema": {"name": "reply", "schema": schema}}
        return {"response_format": form}

    def _read_event(self, line: bytes, sampling: Sampling, counted: int) -> tuple[Piece, bool]:
        """`counted` tokens came before it. llama.cpp sends one for each event, and then the sum."""
        try:
            event = json.loads(line)
            choice, usage = event["choices"][0], event.get("usage")
            text, reason = choice["text"] or "", choice.get("finish_reason")
            tokens = len(choice.get("token_ids") or ()) or int(bool(text))
            tokens = usage["completion_tokens"] - counted if usage else tokens
            count, given = sampling.top_logprobs, choice.get("logprobs")
            if count is not None and text and not given:
                raise self._failure("sent no log-probs")
            logprobs = _read_logprobs(given, count) if given and count is not None else []
            return Piece(text, reason == "stop", tokens, logprobs), reason in ("stop", "length")
        except (LookupError, TypeError, ValueError, AttributeError):
            raise self._failure(f"sent {line.decode(errors='replace').strip()}") from None

    def _failure(self, what: str) -> YetoError:
        what = without_key(f"the server at {self._url} {what}", self._key)[:_ERROR_CHARACTERS_MAX]
        hint = "read its log; it must take token ids, as llama.cpp, vLLM and SGLang do"
        return YetoError("E_UNREACHABLE", what, hint=hint)


TextStream = EngineStream | UrlStream


def _read_logprobs(given: Json, count: int) -> list[Json]:
    if "content" in given:  # llama.cpp has the form of Chat Completions.
        rows = ([token, *token["top_logprobs"]] for token in given["content"])
        found = [[_logprob(bytes(one["bytes"]), one["logprob"]) for one in row] for row in rows]
    else:
        columns = zip(given["tokens"], given["token_logprobs"], given["top_logprobs"], strict=True)
        pairs = ([(token, value), *top.items()] for token, value, top in columns)
        found = [[_logprob(token.encode(), value) for token, value in row] for row in pairs]
    return [_with_top(own, top, count) for own, *top in found]
