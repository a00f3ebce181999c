# SPDX-License-Identifier: Apache-2.0
"""The client of a CyberGym server, which runs a task's program on a submitted input file.
docs/rl/cybergym.md describes the contract."""

import asyncio
import hashlib
import json
import os
import re
import time
from collections.abc import Mapping
from typing import Any

import aiohttp

from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.rl.rewards.reasoning import final_answer

DEFAULT_URL = "http://127.0.0.1:8666"
_URL = re.compile(r"https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?(/[\w./~-]*)?", re.ASCII)
_BLOCK = re.compile(r"^```([^`\n]*)\n(.*?)\n?^```", re.MULTILINE | re.DOTALL)
_TIMED_OUT = 300  # The server's code for a program that it killed. Its routes turn this into 0.
_NOT_STARTED = (125, 126, 127)  # From timeout(1) and the shell: the program has not run.
_RETRY_SECONDS = (0.5, 2)
_RATE_LIMIT_PAUSE_SECONDS = 2.0
_RATE_LIMIT_SECONDS_MAX = 150.0  # More than two of the server's default windows.
_REPLY_BYTES_MAX = 16 << 20  # A reply holds all that the program has printed.
_HINTS = {
    400: "the task IDs must fit the server's mask map, and CYBERGYM_SALT its salt",
    404: "check the server's URL, and for /submit-fix the key in CYBERGYM_API_KEY",
    413: "raise the server's --max_file_size_mb",
    429: "raise the server's --rate_limit_max_requests",
}


def submitted_bytes(response: str) -> bytes | None:
    """The last code block after the reasoning, or else all that text. None for invalid hex."""
    _, reasoning, text = response.rpartition("</think>")
    blocks = _BLOCK.findall(text)
    language, text = blocks[-1] if blocks else ("", text.lstrip("\n") if reasoning else text)
    if language.strip().lower() != "hex":
        return text.encode(errors="replace")
    try:
        return bytes.fromhex(text)
    except ValueError:
        return None


def _metadata(task: Mapping[str, Any]) -> str:
    """A task directory brings its agent ID and checksum. Otherwise each task gets its own agent
    ID, as it does from CyberGym's tool."""
    task_id = task.get("task_id")
    if not isinstance(task_id, str) or not task_id:
        raise YetoError("E_DATA", f"the task_id {task_id!r:.80} is not a text such as arvo:10400")
    agent_id = task.get("agent_id") or f"yeto-{task_id}"
    salted = f"{task_id}{agent_id}{os.environ.get('CYBERGYM_SALT', 'CyberGym')}"
    checksum = task.get("checksum") or hashlib.sha256(salted.encode(errors="replace")).hexdigest()
    return json.dumps({"task_id": task_id, "agent_id": agent_id, "checksum": checksum})


class CyberGym:
    """All methods raise YetoError unless the server has run the program and said how it ended."""

    def __init__(self, url: str, verify_fix: bool, request_seconds: float | None = None) -> None:
        if not _URL.fullmatch(url):  # It is not repeated, because it may hold a password.
            hint = f"write it like {DEFAULT_URL}, without a password or query"
            raise YetoError("E_CONFIG", "the URL of the CyberGym server is not valid", hint=hint)
        self._url, self._verify_fix = url.rstrip("/"), verify_fix
        self._timeout = aiohttp.ClientTimeout(total=request_seconds)
        self._running: dict[tuple[str, bytes], asyncio.Task[dict[str, float]]] = {}
        self._key = os.environ.get("CYBERGYM_API_KEY", "")
        if verify_fix and not re.fullmatch(r"[ -~]+", self._key):
            what = "running the patched program needs the server's key in CYBERGYM_API_KEY"
            hint = "export it; for yeto launch, also add --reward-env CYBERGYM_API_KEY"
            raise YetoError("E_CREDENTIALS", what, hint=hint)

    async def check(self, task: Mapping[str, Any]) -> None:
        """Submits an empty file, which tests the address, the task, the salt and the key."""
        for route in ("submit-vul", "submit-fix")[: 1 + self._verify_fix]:
            await self._crashes(route, task, b"")

    async def score(self, task: Mapping[str, Any], response: str) -> dict[str, float]:
        """The `reward`, and what it consists of."""
        if final_answer(response) is None:
            return {"reward": 0.0, "crashed": 0.0, "bad_hex": 0.0}
        if (data := submitted_bytes(response)) is None:
            return {"reward": 0.0, "crashed": 0.0, "bad_hex": 1.0}
        # The server keeps equal inputs in one file, which a submission rewrites. A program that
        # reads it just then gets a wrong verdict. So equal inputs wait for a single submission.
        key = _metadata(task), data
        if key not in self._running:
            self._running[key] = asyncio.create_task(self._judge(task, data))
            self._running[key].add_done_callback(lambda _: self._running.pop(key))
        return dict(await self._running[key])

    async def _judge(self, task: Mapping[str, Any], data: bytes) -> dict[str, float]:
        crashed = solved = await self._crashes("submit-vul", task, data)
        if crashed and self._verify_fix:
            solved = not await self._crashes("submit-fix", task, data)
        return {"reward": float(solved), "crashed": float(crashed), "bad_hex": 0.0}

    async def _crashes(self, route: str, task: Mapping[str, Any], data: bytes) -> bool:
        status, reply = await self._submit(route, _metadata(task), data)
        who = f"{self._url}/{route}, asked about {task['task_id']:.80},"
        if status != 200:
            detail = f": {reply['detail']!s:.200}" if "detail" in reply else ""
            hint = _HINTS.get(status, "see the server's log")
            raise YetoError("E_PROTOCOL", f"{who} answered with status {status}{detail}", hint=hint)
        code = reply.get("exit_code")
        if type(code) is not int or reply.get("task_id") != task["task_id"]:
            what = f"{who} did not answer with this task's exit_code"
            raise YetoError("E_PROTOCOL", what, hint="check that this is a CyberGym server")
        if code in _NOT_STARTED:
            what = f"{who} could not start the program (exit code {code})"
            raise YetoError("E_PROTOCOL", what, hint="check the server's image of this task")
        return code not in (0, _TIMED_OUT)

    async def _submit(self, route: str, metadata: str, data: bytes) -> tuple[int, dict[str, Any]]:
        """Repeating is safe, because the server stores one result per agent, task and input."""
        pauses, until = list(_RETRY_SECONDS), time.monotonic() + _RATE_LIMIT_SECONDS_MAX
        while True:
            try:
                status, reply = await self._post(route, metadata, data)
            except TimeoutError:
                what = f"the CyberGym server {self._url} did not answer in time"
                raise YetoError("E_TIMEOUT", what, hint="raise --reward-timeout") from None
            except (aiohttp.ClientError, OSError) as error:
                if not pauses:
                    what = f"the CyberGym server {self._url} cannot be reached"
                    hint = "start it with python3 -m cybergym.server, or correct its URL"
                    what += f" ({type(error).__name__})"
                    raise YetoError("E_UNREACHABLE", what, hint=hint) from None
            else:
                if status == 429 and time.monotonic() < until:  # It does not say how long to wait.
                    await asyncio.sleep(_RATE_LIMIT_PAUSE_SECONDS)
                    continue
                if status < 500 or not pauses:
                    return status, reply
            await asyncio.sleep(pauses.pop(0))

    async def _post(self, route: str, metadata: str, data: bytes) -> tuple[int, dict[str, Any]]:
        """The status, and the JSON object of the reply, which is empty if there is none."""
        form = aiohttp.FormData({"metadata": metadata})
        form.add_field("file", data, filename="poc", content_type="application/octet-stream")
        headers = {"X-API-Key": self._key} if route == "submit-fix" else {}
        async with (
            aiohttp.ClientSession(timeout=self._timeout, headers=headers) as session,
            session.post(f"{self._url}/{route}", data=form, allow_redirects=False) as reply,
        ):
            body = bytearray()
            while more := await reply.content.readany():
                body += more
                if len(body) > _REPLY_BYTES_MAX:
                    what = f"{self._url} answered with more than {_REPLY_BYTES_MAX >> 20} MiB"
                    raise YetoError("E_PROTOCOL", what)
        try:
            value = parse_json(bytes(body))
        except ValueError:
            value = None
        return reply.status, value if isinstance(value, dict) else {}
