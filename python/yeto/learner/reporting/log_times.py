# SPDX-License-Identifier: Apache-2.0
"""The time before each line of a run's log, as the native program writes it, for `yeto logs`."""

import os
import sys
import threading
from datetime import UTC, datetime
from typing import Any, TextIO


class Timed:
    """A text stream that begins each line with the time in UTC. Thread-safe."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._begun = threading.local()  # no lock: handlers of signals print too

    def write(self, text: str) -> int:
        if text:
            now = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%f}"[:-3] + "Z "
            first = "" if getattr(self._begun, "line", False) else now
            self._begun.line = not text.endswith("\n")
            self._stream.write(first + text[:-1].replace("\n", "\n" + now) + text[-1])
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def add_times() -> None:
    """Where a run has started this process, and no person."""
    if os.environ.get("YETO_LOG_TIMES"):
        sys.stdout, sys.stderr = Timed(sys.stdout), Timed(sys.stderr)
