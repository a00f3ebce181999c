# SPDX-License-Identifier: Apache-2.0
"""One question to an OpenAI-compatible endpoint, by the standard library alone.

A key is sent only if the caller names its environment variable. Proxies and certificates are those
of the environment. Redirects are not followed, because they would take the key along.
"""

import json
import os
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPException
from typing import Any

from yeto.bridge.notify import NoRedirect
from yeto.errors import YetoError

TRIES = 5
TIMEOUT_S = 90.0
ANSWER_BYTES_MAX = 16 << 20
# Too many requests, and what servers say while they start or are overloaded.
PASSING = {408, 409, 425, 429, 500, 502, 503, 504}
_RETRY_AFTER_MAX_S = 60


def endpoint(url: str) -> str:
    base = url.rstrip("/")
    return base if base.endswith("/chat/completions") else f"{base}/chat/completions"


def api_key(variable: str) -> str:
    """Errors do not repeat `variable`, because it may be the key itself."""
    key = os.environ.get(variable, "").strip()
    if variable and not key:
        what = "--api-key-env names a variable that is not set"
        raise YetoError("E_CREDENTIALS", what, hint="export the key, and pass the variable's name")
    if not (key.isascii() and key.isprintable()):  # The HTTP library's error would show the key.
        what = "the API key contains a control character or one that is not ASCII"
        raise YetoError("E_CREDENTIALS", what, hint="set the variable to the key alone")
    return key


def without_key(text: str, key: str) -> str:
    """Some servers repeat a wrong key in their error."""
    return text.replace(key, "***").replace(json.dumps(key)[1:-1], "***") if key else text


def _describe(problem: urllib.error.HTTPError, key: str) -> str:
    said = ""
    with suppress(OSError, HTTPException), problem:
        said = problem.read(ANSWER_BYTES_MAX).decode(errors="replace").strip()
    return without_key(f"HTTP {problem.code}: {said or problem.reason}", key)[:2000]


def refusal(url: str, problem: urllib.error.HTTPError, key: str = "") -> YetoError:
    what = f"the endpoint returned {_describe(problem, key)}"
    if 300 <= problem.code < 400:
        target = without_key(problem.headers.get("Location", "another URL"), key)
        hint = "redirects are not followed; give the final URL"
        return YetoError("E_PROTOCOL", f"the endpoint redirects to {target}", url, hint)
    if problem.code in (401, 403):
        hint = "name the variable with its key, for example --api-key-env OPENAI_API_KEY"
        return YetoError(
            "E_CREDENTIALS", what, url, "check the key of --api-key-env" if key else hint
        )
    return YetoError(
        "E_USAGE", what, url, "check the model name and the URL, which ends in /v1 for most servers"
    )


def ask(
    url: str,
    body: dict[str, Any] | None,
    timeout_s: float | None = None,
    on_retry: Callable[[str], None] | None = None,
    key_variable: str = "",
) -> Any:
    """The JSON response to a POST of `body`, or to a GET without one. Temporary failures are
    retried after growing pauses, and `on_retry` is told of each. Raises YetoError."""
    headers = {"Content-Type": "application/json", "User-Agent": "yeto"}
    if key := api_key(key_variable):
        headers["Authorization"] = f"Bearer {key}"
    data = None if body is None else json.dumps(body).encode()
    opener = urllib.request.build_opener(NoRedirect)
    last = ""
    for attempt in range(TRIES):
        pause_s = 2.0**attempt
        request = urllib.request.Request(url, data, headers)
        try:
            with opener.open(request, timeout=timeout_s or TIMEOUT_S) as answer:
                return json.loads(answer.read(ANSWER_BYTES_MAX))
        except urllib.error.HTTPError as problem:
            if problem.code not in PASSING:
                raise refusal(url, problem, key) from None
            last = _describe(problem, key)
            if (wanted := problem.headers.get("Retry-After", "")).isdecimal():
                pause_s = min(int(wanted), _RETRY_AFTER_MAX_S)
        except json.JSONDecodeError:  # A broken connection can look like this too.
            last = "the response is not JSON"
        except (OSError, HTTPException, ValueError) as problem:
            last = without_key(str(getattr(problem, "reason", problem)), key)
        if attempt + 1 < TRIES:
            if on_retry:
                on_retry(last)
            time.sleep(pause_s)
    raise YetoError("E_UNREACHABLE", f"the endpoint did not respond: {last}", url)


def complete(
    url: str, model: str, system: str, user: str, key_variable: str = ""
) -> dict[str, Any]:
    """The text that `model` answers; empty if it says nothing, or if the server cut it off."""
    messages = [{"role": "system", "content": system}, {"role": "user", "content": user}]
    answer = ask(endpoint(url), {"model": model, "messages": messages}, key_variable=key_variable)
    try:
        text = answer["choices"][0]["message"]["content"]
    except (KeyError, IndexError, TypeError) as problem:
        raise YetoError("E_PROTOCOL", "the response is not a chat completion", url) from problem
    is_cut = answer["choices"][0].get("finish_reason") in ("length", "content_filter")
    return {"text": "" if is_cut else (text or "").strip()}


METHODS: dict[str, Callable[..., dict[str, Any]]] = {"complete": complete}
