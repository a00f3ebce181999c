# SPDX-License-Identifier: Apache-2.0
"""Runs `yeto serve` on a free port."""

import json
import signal
import subprocess
from contextlib import contextmanager

from yeto.api.command import program


@contextmanager
def serving(*words):
    """Yields what it has printed, with its `pid`."""
    command = [program(), "serve", *map(str, words), "--port=0", "-o", "jsonl"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield json.loads(process.stdout.readline()) | {"pid": process.pid}
        finally:
            process.terminate()
    assert process.returncode == 128 + signal.SIGTERM
