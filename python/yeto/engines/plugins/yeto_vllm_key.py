# SPDX-License-Identifier: Apache-2.0
"""Requires the API key for all of vLLM's routes. vLLM itself leaves those open that load weights
and pause it. This file runs in vLLM's environment, which does not have Yeto."""

import hmac
import os
from typing import Any

from starlette.responses import Response


class RequireKey:
    """An ASGI middleware."""

    def __init__(self, app: Any) -> None:
        self._app, self._key = app, os.environ.get("VLLM_API_KEY")

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        given = dict(scope.get("headers", ())).get(b"authorization", b"")
        is_open = scope["type"] == "lifespan" or not self._key
        is_allowed = is_open or hmac.compare_digest(given, f"Bearer {self._key}".encode())
        await (self._app if is_allowed else Response(status_code=401))(scope, receive, send)
