# SPDX-License-Identifier: Apache-2.0
"""Runs a Python script in the service of --sandbox-url, which has SandboxFusion's API."""

import base64
import json
import math
import os
import time
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.parse import unquote, urlsplit
from urllib.request import HTTPRedirectHandler, Request, build_opener

from yeto.errors import YetoError
from yeto.rl.rewards._urls import expanded_url, shown_name
from yeto.rl.rewards.isolation.process import OUTPUT_BYTES_MAX, Outcome, observed

_VARIABLE = "YETO_SANDBOX_URL"  # Reward workers inherit it.
_RETRY_SECONDS = (0.5, 2, 5)
_START_SECONDS = 1  # The service's time limit includes the start of Python.
_QUEUE_SECONDS = 60
_REPLY_BYTES_MAX = 8 * OUTPUT_BYTES_MAX
_STREAMS = (".stdout", ".stderr")
# SandboxFusion reads its pipes only after the script has ended, so one that prints much would run
# out of time. The output goes into files instead, unless the service does not support `files`.
# The marks tell the script's failures from those of the service, such as a missing interpreter.
_SCRIPT = """import _thread, os, resource, sys
marks = os.dup(2)
os.write(marks, b"{mark} started\\n")
for number, name in enumerate({streams!r}, 1):
    if os.path.exists(name):
        os.dup2(os.open(name, os.O_WRONLY | os.O_APPEND), number)
resource.setrlimit(resource.RLIMIT_FSIZE, ({file_bytes}, {file_bytes}))
_thread.stack_size(16 << 20)  # The service makes each stack as large as the memory limit.
os.environ["OMP_NUM_THREADS"] = "1"
getattr(sys, "set_int_max_str_digits", int)(0)
write = os.write
exec({script!a}, {{}})
write(marks, b"{mark} finished\\n")
"""


def configure(url: str | None) -> None:
    """For this process and the reward workers that it starts."""
    os.environ.pop(_VARIABLE, None)
    if url:
        os.environ[_VARIABLE] = url


def is_configured() -> bool:
    return _VARIABLE in os.environ


def is_on_loopback() -> bool:
    host = urlsplit(expanded_url(os.environ[_VARIABLE])).hostname or ""
    return host in ("localhost", "::1") or host.startswith("127.")


def unavailable(problem: str, code: str = "E_SETUP") -> YetoError:
    return YetoError(
        code,
        f"the sandbox service {shown_name(os.environ[_VARIABLE])} does not work: {problem}",
        hint="check that --sandbox-url names the /run_code endpoint of a running SandboxFusion",
    )


def run(script: str, stdin: str, seconds: float, memory_bytes: int) -> Outcome:
    """Raises YetoError if the service fails: E_UNREACHABLE if that may be temporary."""
    mark = os.urandom(16).hex()
    file_bytes = OUTPUT_BYTES_MAX + 1
    request = {
        "language": "python",
        "code": _SCRIPT.format(mark=mark, streams=_STREAMS, file_bytes=file_bytes, script=script),
        "stdin": stdin.encode(errors="replace").decode(),
        "run_timeout": math.ceil(seconds) + _START_SECONDS,
        "memory_limit_MB": memory_bytes >> 20,
        "files": dict.fromkeys(_STREAMS, ""),
        "fetch_files": _STREAMS,
    }
    with observed():
        for pause in _RETRY_SECONDS:
            try:
                return _attempt(request, mark)
            except YetoError as error:
                if error.code != "E_UNREACHABLE":
                    raise
            time.sleep(pause)
        return _attempt(request, mark)


def _attempt(request: dict[str, Any], mark: str) -> Outcome:
    """No error quotes the service or a library, whose texts may hold the whole URL."""
    try:
        body = _post(request)
    except HTTPError as error:
        error.close()
        code = "E_UNREACHABLE" if error.code >= 500 or error.code == 429 else "E_SETUP"
        raise unavailable(f"it answered with status {error.code}", code) from None
    except (OSError, HTTPException, ValueError) as error:
        cause = type(getattr(error, "reason", error)).__name__
        raise unavailable(f"it cannot be reached ({cause})", "E_UNREACHABLE") from None
    try:
        return _outcome(json.loads(body), mark)
    except (ValueError, LookupError, TypeError, AttributeError):
        raise unavailable("its answer is not that of SandboxFusion's API") from None


class _NoRedirects(HTTPRedirectHandler):
    def redirect_request(self, *_: Any, **__: Any) -> None:
        """The credentials must not reach another server."""


def _post(request: dict[str, Any]) -> bytes:
    parts = urlsplit(expanded_url(os.environ[_VARIABLE]))
    login, _, server = parts.netloc.rpartition("@")
    headers = {"Content-Type": "application/json", "Accept": "application/json"}
    if login:
        headers["Authorization"] = "Basic " + base64.b64encode(unquote(login).encode()).decode()
    path = parts.path if parts.path.strip("/") else "/run_code"
    url = parts._replace(netloc=server, path=path).geturl()
    post = Request(url, json.dumps(request).encode(), headers)
    seconds = request["run_timeout"] + _QUEUE_SECONDS
    with build_opener(_NoRedirects).open(post, timeout=seconds) as reply:
        return bytes(reply.read(_REPLY_BYTES_MAX))


def _outcome(reply: Any, mark: str) -> Outcome:
    if reply["status"] == "SandboxError":
        raise unavailable("it reported a SandboxError; see its log", "E_UNREACHABLE")
    result = reply["run_result"]
    piped = result["stderr"] or ""
    started, finished = f"{mark} started\n", f"{mark} finished\n"
    if started not in piped or result["status"] not in ("Finished", "TimeLimitExceeded"):
        raise unavailable("it did not run the program; see its log", "E_UNREACHABLE")
    files = [base64.b64decode((reply.get("files") or {}).get(name, "")) for name in _STREAMS]
    stdout = (result["stdout"] or "") + files[0].decode(errors="replace")
    stderr = piped.partition(started)[2].replace(finished, "") + files[1].decode(errors="replace")
    if len(stdout) + len(stderr) > OUTPUT_BYTES_MAX:
        status = "output"
    elif result["status"] == "TimeLimitExceeded":
        status = "time"
    else:
        status = "failed" if int(result["return_code"]) else "passed"
    return Outcome(status, finished in piped, stdout[:OUTPUT_BYTES_MAX], stderr[:OUTPUT_BYTES_MAX])
