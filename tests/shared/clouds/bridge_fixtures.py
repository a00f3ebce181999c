# SPDX-License-Identifier: Apache-2.0
"""A part of the bridge as a child process."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

from shared.paths import PYTHON_SOURCES
from yeto.errors import YetoError


class Bridge:
    """A child process as the native program starts it."""

    def __init__(self, environment: dict[str, str], part: str = "store") -> None:
        self.child = subprocess.Popen(
            [sys.executable, "-m", "yeto.bridge", part],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
            cwd=PYTHON_SOURCES,
        )
        self.number = 0

    def raw(self, line: bytes) -> dict[str, Any]:
        assert self.child.stdin and self.child.stdout
        self.child.stdin.write(line + b"\n")
        self.child.stdin.flush()
        return json.loads(self.child.stdout.readline())

    def call(self, method: str, **params: Any) -> dict[str, Any]:
        self.number += 1
        request = {"jsonrpc": "2.0", "id": self.number, "method": method, "params": params}
        reply = self.raw(json.dumps(request).encode())
        assert reply["id"] == self.number
        if "error" in reply:
            data = reply["error"]["data"]
            raise YetoError(data["error"], reply["error"]["message"], data["where"], data["hint"])
        return reply["result"]

    def close(self) -> None:
        assert self.child.stdin and self.child.stdout
        self.child.stdin.close()
        assert self.child.wait(timeout=30) == 0
        self.child.stdout.close()
