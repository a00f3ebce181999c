# SPDX-License-Identifier: Apache-2.0
"""`python ask_server.py JOB REPLIES` starts a server, sends it chat requests, and ends it.

It runs in a network namespace of its own, so the port is always free.
"""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

PORT = 8000


def call(port: int, path: str, body: dict | None = None) -> dict:
    data = json.dumps(body).encode() if body else None
    request = Request(f"http://127.0.0.1:{port}{path}", data, {"Content-Type": "application/json"})
    try:
        with build_opener(ProxyHandler({})).open(request, timeout=600) as response:
            return json.load(response)
    except HTTPError as error:
        raise OSError(error.read().decode()) from None


def wait_for(server: subprocess.Popen, port: int) -> None:
    deadline = time.monotonic() + 900
    while server.poll() is None and time.monotonic() < deadline:
        with suppress(OSError):
            call(port, "/v1/models")
            return
        time.sleep(0.2)  # Servers give no common sign that they are ready.
    sys.exit("the server did not start")


@contextmanager
def running(command: list[str], port: int):
    with subprocess.Popen(command, start_new_session=True) as server:
        try:
            wait_for(server, port)
            yield
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)


def main(job: dict) -> list[dict]:
    """`front` is a second server, which is asked in place of the first."""

    def ask(port: int) -> list[dict]:
        return [call(port, "/v1/chat/completions", body) for body in job["requests"]]

    with running(job["command"], PORT):
        for command in job["setup"]:
            subprocess.run(command, check=True)
        if not job.get("front"):
            return ask(PORT)
        with running([*job["front"], f"--port={PORT + 1}"], PORT + 1):
            return ask(PORT + 1)


if __name__ == "__main__":
    job_file, replies_file = map(Path, sys.argv[1:])
    replies_file.write_text(json.dumps(main(json.loads(job_file.read_text()))))
