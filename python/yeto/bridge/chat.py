# SPDX-License-Identifier: Apache-2.0
"""One question to an OpenAI-compatible endpoint, by the standard library alone.

The key is OPENAI_API_KEY of the environment; local servers need none. Proxies and certificates are
those of the environment.
"""

import json
import os
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from typing import Any

from yeto.errors import YetoError

TRIES = 5
TIMEOUT_S = 90.0
ANSWER_BYTES_MAX = 16 << 20
# Too many requests, and what servers say while they start or are overloaded.
PASSING = {408, 409, 425, 429, 500, 502, 503, 504}


def endpoint(url: str) -> str:
    base = url.rstrip("/")
    return base if base.endswith("/chat/completions") else f"{base}/chat/completions"


def refusal(url: str, problem: urllib.error.HTTPError) -> YetoError:
    said = problem.read(2000).decode(errors="replace").strip()
    what = f"the endpoint returned HTTP {problem.code}: {said or problem.reason}"
    if problem.code in (401, 403):
        return YetoError("E_CREDENTIALS", what, url, "set OPENAI_API_KEY")
    return YetoError(
        "E_USAGE", what, url, "check the model name and the URL, which ends in /v1 for most servers"
    )


def ask(url: str, body: dict[str, Any]) -> Any:
    """The answer as JSON. Passing troubles are waited out, longer each time."""
    headers = {"Content-Type": "application/json"}
    if key := os.environ.get("OPENAI_API_KEY"):
        headers["Authorization"] = f"Bearer {key}"
    last = ""
    for attempt in range(TRIES):
        if attempt > 0:
            time.sleep(2.0 ** (attempt - 1))
        request = urllib.request.Request(url, json.dumps(body).encode(), headers)
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT_S) as answer:
                return json.loads(answer.read(ANSWER_BYTES_MAX))
        except urllib.error.HTTPError as problem:
            if problem.code not in PASSING:
                raise refusal(url, problem) from problem
            last = f"HTTP {problem.code}"
        except (OSError, ValueError) as problem:
            last = str(problem)
    raise YetoError("E_UNREACHABLE", f"the endpoint did not respond: {last}", url)


def complete(url: str, model: str, system: str, user: str) -> dict[str, Any]:
    """The text that `model` answers; empty if it says nothing."""
    messages = [{"role": "system", "content": system}, {"role": "user", "content": user}]
    answer = ask(endpoint(url), {"model": model, "messages": messages})
    try:
        text = answer["choices"][0]["message"]["content"]
    except (KeyError, IndexError, TypeError) as problem:
        raise YetoError("E_PROTOCOL", "the response is not a chat completion", url) from problem
    return {"text": (text or "").strip()}


METHODS: dict[str, Callable[..., dict[str, Any]]] = {"complete": complete}
