# SPDX-License-Identifier: Apache-2.0
"""The model behind the OpenAI-compatible URL of `yeto eval --url`."""

import asyncio
import base64
import io
import json
import re
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any
from urllib.parse import urlsplit

import aiohttp

from yeto.bridge.chat import api_key, ask
from yeto.errors import YetoError
from yeto.inference.calls import Action, action_of_message
from yeto.inference.questions import Query, Question, SplitRow, answer_text
from yeto.inference.request import Request, say
from yeto.learner.options import Options
from yeto.rl.agents.single_turn import stop_strings
from yeto.text._template_flags import template_arg
from yeto.text.images import RowImage

_DEFAULT_CONCURRENCY = 8
_MODELS_LISTED = 20
_LISTING_TIMEOUT_S = 10  # A wrong URL should not take as long as an answer may.
_HEALTH_TIMEOUT_S = 5
_IMAGE_TYPES = {b"\x89PNG": "png", b"\xff\xd8\xff": "jpeg"}  # Those that all servers read.
# How llama.cpp, vLLM, SGLang and hosted APIs refuse a long prompt.
_TOO_LONG = re.compile(
    r"HTTP 413|context[ _](length|size|window)|too (long|large)|maximum (model|allowed) length",
    re.IGNORECASE,
)
# Of a refused prompt's length, for the next try. Long instructions may leave little to remove.
_SHORTER = (0.7, 0.85, 0.95)


class PromptTooLong(YetoError):
    """The server has no space for the shortest form of a prompt."""


@dataclass(frozen=True)
class Reply:
    text: str  # With its reasoning and tool calls.
    cut: bool
    tokens: int | None  # None if unknown.
    prompt_tokens: int | None
    action: Action
    shortened: SplitRow | None = None  # What was asked, if the question's prompt was too long.


def base_url(given: str) -> str:
    """The URL before /chat/completions. Errors do not repeat it, because it may hold a secret."""
    try:
        parts = urlsplit(given)
        is_valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or not given.isascii() or " " in given:
        raise YetoError("E_TYPE", "--url is not an HTTP URL", hint="write http://HOST:PORT/v1")
    if "@" in parts.netloc or parts.query or parts.fragment:
        what = "--url must not contain a user, a password or a query"
        raise YetoError("E_USAGE", what, hint="pass the API key with --api-key-env")
    path = parts.path.rstrip("/") or "/v1"
    path = path.removesuffix("/chat/completions").removesuffix("/completions")
    return f"{parts.scheme}://{parts.netloc}{path}"


def require_url(request: Request, *more_flags: str) -> None:
    """Refuses the flags that describe a server if there is none."""
    for name in (*more_flags, "served-model", "request-timeout"):
        if name in request.given.split() and not request.url:
            raise YetoError("E_CONFLICT", f"--{name} needs --url", hint="add --url, or remove it")


class Server:
    """The constructor and the methods raise YetoError."""

    def __init__(self, request: Request, options: Options) -> None:
        self._request = request
        self._stops = stop_strings(options)
        # Not those of training: a deployment has to work for clients that do not know them.
        flags = (word.partition("=") for word in request.learner_flags)
        given = (value for name, _, value in flags if name == "--template-arg")
        self._template_args = dict(map(template_arg, given))
        self.concurrency = options.rollout_concurrency or _DEFAULT_CONCURRENCY
        self._slots = asyncio.Semaphore(self.concurrency)
        self.url = base_url(request.url)
        self.model = request.served_model or self._only_model()

    async def answer(self, question: Question, max_tokens: int, seed: int) -> Reply:
        future: Future[Reply] = Future()

        def work() -> None:
            try:
                future.set_result(self._answer(question, max_tokens, seed))
            except Exception as error:
                future.set_exception(error)

        async with self._slots:
            future.set_running_or_notify_cancel()
            # After Ctrl-C or an error, a thread pool would wait for all open requests.
            threading.Thread(target=work, daemon=True).start()
            return await asyncio.wrap_future(future)

    def _send(self, path: str, body: dict[str, Any] | None) -> Any:
        def warn(problem: str) -> None:
            say(f"warning: {self.url}: {problem}; trying again")

        timeout = self._request.request_timeout
        if body is None:
            timeout = min(timeout, _LISTING_TIMEOUT_S)
        try:
            return ask(f"{self.url}/{path}", body, timeout, warn, self._request.api_key_env)
        except YetoError as error:
            if error.code == "E_UNREACHABLE" and "ssl" in error.what.lower():
                error.hint = "check the server's certificate; a server without TLS needs http://"
            elif error.code == "E_UNREACHABLE":
                error.hint = (
                    "check that the server is running, and read its log; if it is slow or busy, "
                    "raise --request-timeout or lower --rollout-concurrency"
                )
            raise

    def context(self) -> int | None:
        """The longest sequence, if the server lists it as vLLM, SGLang or llama.cpp do."""
        with suppress(LookupError, TypeError, ValueError, StopIteration):
            listed = self._send("models", None)["data"]
            model = next(one for one in listed if one["id"] == self.model)
            return int(model.get("max_model_len") or model["meta"]["n_ctx"])
        return None

    async def is_up(self, http: aiohttp.ClientSession) -> bool:
        """Whether it lists its models now. It tries once, and does not raise."""
        key, timeout = api_key(self._request.api_key_env), aiohttp.ClientTimeout(_HEALTH_TIMEOUT_S)
        headers = {"Authorization": f"Bearer {key}"} if key else {}
        with suppress(aiohttp.ClientError, TimeoutError):
            async with http.get(
                f"{self.url}/models", headers=headers, timeout=timeout, allow_redirects=False
            ) as response:
                return response.status == 200
        return False

    def is_llama_cpp(self) -> bool:
        with suppress(LookupError, TypeError):
            return any(one["owned_by"] == "llamacpp" for one in self._send("models", None)["data"])
        return False

    def _only_model(self) -> str:
        hint = "check the URL, which usually ends in /v1, or name the model with --served-model"
        try:
            names = sorted({str(one["id"]) for one in self._send("models", None)["data"]})
        except (LookupError, TypeError):
            names = []
        except YetoError as error:
            if error.code == "E_USAGE":
                error.hint = hint
            raise
        if not names:
            raise YetoError("E_NOT_FOUND", "the server lists no model", self.url, hint)
        if len(names) > 1:
            hint = f"choose one with --served-model: {', '.join(names[:_MODELS_LISTED])}"
            raise YetoError("E_USAGE", f"the server has {len(names)} models", self.url, hint)
        return names[0]

    def _answer(self, question: Question, max_tokens: int, seed: int) -> Reply:
        """Asks again with less history while the prompt leaves no space for the answer."""
        asked = question
        while True:
            try:
                reply = self._answer_once(asked, max_tokens, seed)
            except PromptTooLong:
                if not (shorter := _shorter(question.row, asked.row)):
                    raise
            else:
                # llama.cpp takes a prompt that nearly fills its context, and cuts the answer.
                space = min(max_tokens, 2 * question.reference_tokens)
                lacked_space = reply.cut and (reply.tokens or space) < space
                if not (lacked_space and (shorter := _shorter(question.row, asked.row))):
                    return reply if asked is question else replace(reply, shortened=asked.row)
            asked = replace(question, query=shorter.query(), row=shorter)

    def _answer_once(self, question: Question, max_tokens: int, seed: int) -> Reply:
        is_chat = not isinstance(question.query.content, str)
        body = self._body(question.query) | {"max_tokens": max_tokens, "seed": seed}
        try:
            response = self._send("chat/completions" if is_chat else "completions", body)
        except YetoError as error:
            error.where += f", for {question.name}"
            if error.code == "E_USAGE":
                error.hint += "; the prompt plus --max-new-tokens must fit the server's context"
                if question.due_calls is not None and _TOO_LONG.search(error.what):
                    hint = "give the server a longer context, or lower --max-new-tokens"
                    raise PromptTooLong(error.code, error.what, error.where, hint) from None
            raise
        try:
            return self._reply(response, is_chat)
        except (LookupError, TypeError, AttributeError, ValueError):
            what = f"the response for {question.name} is not a completion"
            hint = "check that this is an OpenAI-compatible API, and read the server's log"
            raise YetoError("E_PROTOCOL", what, self.url, hint) from None

    def _body(self, query: Query) -> dict[str, Any]:
        request = self._request
        body: dict[str, Any] = {
            "model": self.model,
            "temperature": request.temperature or 0,
            "top_p": request.top_p or 1,
        }
        if request.top_k is not None:
            body["top_k"] = request.top_k
        if isinstance(query.content, str):
            return body | {"prompt": query.content}
        images = iter(query.images)
        body["messages"] = [_api_message(one, images) for one in query.content]
        if query.tools:
            body["tools"] = [_api_tool(one) for one in query.tools]
        if arguments := {**self._template_args, **(query.template_args or {})}:
            body["chat_template_kwargs"] = arguments
        return body

    def _reply(self, response: Any, is_chat: bool) -> Reply:
        choice = response["choices"][0]
        message = choice["message"] if is_chat else {"content": choice["text"]}
        text = answer_text(message).encode(errors="replace").decode()  # Half a surrogate pair.
        cut = choice.get("finish_reason") == "length"
        usage = response.get("usage") or {}
        tokens = int(usage.get("completion_tokens") or 0) or None
        prompt_tokens = int(usage.get("prompt_tokens") or 0) or None
        # A server would remove the stop string, which rewards get to see in training.
        if ends := [text.index(stop) + len(stop) for stop in self._stops if stop in text]:
            text = text[: min(ends)]
            cut = False
        action = action_of_message(message)
        return Reply(text, cut, None if self._stops else tokens, prompt_tokens, action)


def _shorter(row: SplitRow | None, tried: SplitRow | None) -> SplitRow | None:
    """The next form of `row` to try; None if there is none."""
    if not (row and row.turn and tried):
        return None
    length = tried.characters
    for share in _SHORTER:
        if shorter := row.fitted(partial(_has_fewer_characters, share * length)):
            return shorter
    return None


def _has_fewer_characters(limit: float, row: SplitRow) -> bool:
    return row.characters < limit


def _api_message(message: Mapping[str, Any], images: Iterator[RowImage]) -> dict[str, Any]:
    out = {name: value for name, value in message.items() if value is not None}
    if isinstance(parts := out.get("content"), list):
        out["content"] = [
            _api_image(next(images)) if part.get("type") == "image" else part for part in parts
        ]
    if calls := out.get("tool_calls"):
        out["tool_calls"] = [_api_call(call) for call in calls]
    return out


def _api_call(call: Mapping[str, Any]) -> dict[str, Any]:
    function = dict(call.get("function", call))
    if not isinstance(arguments := function.get("arguments", {}), str):
        function["arguments"] = json.dumps(arguments, ensure_ascii=False)
    return {**call, "type": "function", "function": function}


def _api_tool(tool: Mapping[str, Any]) -> Mapping[str, Any]:
    return tool if "function" in tool else {"type": "function", "function": tool}


def _api_image(image: RowImage) -> dict[str, Any]:
    data = image.data
    kind = next((name for start, name in _IMAGE_TYPES.items() if data.startswith(start)), None)
    if kind is None:
        from yeto.media.images import read_image

        converted = io.BytesIO()
        read_image(data).save(converted, "PNG")
        data = converted.getvalue()
        kind = "png"
    url = f"data:image/{kind};base64,{base64.b64encode(data).decode()}"
    return {"type": "image_url", "image_url": {"url": url}}
