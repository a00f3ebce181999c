# SPDX-License-Identifier: Apache-2.0
"""Progress within a step, so that a slow island is not taken for a hung one.

Every micro-batch touches one file. The controller watches it, and rank 0 tells the syncer. Child
processes, such as Ray's actors, find the file in their environment.
"""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

_VARIABLE = "YETO_PROGRESS_FILE"
_MUTED = ".muted"
_POLL_SECONDS = 1.0


def report_progress() -> None:
    """Call it for each micro-batch, in any process of an island. It does not wait for a device."""
    if (path := os.environ.get(_VARIABLE)) and not os.path.exists(path + _MUTED):
        with suppress(OSError):  # Snapshots and metrics report a broken disk.
            Path(path).touch()


def mute_progress(muted: bool) -> None:
    """While an island only retries something, none of its processes reports progress."""
    if path := os.environ.get(_VARIABLE):
        with suppress(OSError):
            (Path.touch if muted else Path.unlink)(Path(path + _MUTED))


@contextmanager
def watch_progress(out_dir: Path, on_progress: Callable[[], None]) -> Iterator[None]:
    """Calls `on_progress` from a thread, once in each second with a `report_progress`."""
    path, done = out_dir.absolute() / "heartbeat", threading.Event()

    def watch() -> None:
        seen = 0
        while not done.wait(_POLL_SECONDS):
            with suppress(OSError):
                before, seen = seen, path.stat().st_mtime_ns
                if seen != before:
                    on_progress()

    os.environ[_VARIABLE] = str(path)
    mute_progress(False)
    threading.Thread(target=watch, name="progress", daemon=True).start()
    try:
        yield
    finally:
        done.set()
        os.environ.pop(_VARIABLE, None)
