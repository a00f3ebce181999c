# SPDX-License-Identifier: Apache-2.0
"""Exchange work that runs on another thread while the device trains."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Protocol

import numpy as np


def run_in_thread(work: Callable[[], None], name: str) -> Future[None]:
    """The thread is a daemon: it may wait for other ranks, and must not keep a failed process."""
    future: Future[None] = Future()

    def run() -> None:
        try:
            work()
        except BaseException as error:
            future.set_exception(error)
        else:
            future.set_result(None)

    threading.Thread(target=run, name=name, daemon=True).start()
    return future


class BackgroundMirrors(Protocol):
    """What `HostMirrors` need in addition for a `BackgroundExchange`."""

    def _start_refresh(self, indices: list[int]) -> Callable[[], None]:
        """Begins to copy the current values to the host. The result waits for that copy."""

    def _add_to_device(self, indices: list[int]) -> None:
        """Adds the host's values to the device's."""


class BackgroundExchange:
    """One rank's part of the pushes and broadcasts of a step boundary, one boundary at a time.

    The work sees the weights of that step in `views`. What it changes there is added to the weights
    some steps later, so the progress of those steps is kept.
    """

    def __init__(self, views: list[np.ndarray], mirrors: BackgroundMirrors) -> None:
        self._views = views
        self._mirrors = mirrors
        self._job: Future[None] | None = None
        self._writes: list[int] = []
        self.is_pending = False  # From `start` to `finish`.

    def start(self, reads: list[int], writes: list[int], work: Callable[[], None]) -> None:
        """`reads` and `writes` are the tensors that `work` reads, and those that it also writes."""
        await_copy = self._mirrors._start_refresh(reads)

        def run() -> None:
            await_copy()
            before = {index: self._views[index].copy() for index in writes}
            work()
            # Weights that are not finite stay so, and their next push resets them.
            with np.errstate(invalid="ignore", over="ignore"):
                for index in writes:
                    self._views[index] -= before.pop(index)

        self._writes = writes
        self.is_pending = True
        self._job = run_in_thread(run, "exchange")

    def is_running(self) -> bool:
        return self._job is not None and not self._job.done()

    def check(self) -> None:
        """Raises the error of work that has failed."""
        if self._job is not None and self._job.done():
            self._job.result()

    def finish(self) -> list[int]:
        """Waits for the work and applies its result. Returns the tensors that have changed."""
        assert self._job is not None
        self._job.result()
        self._job = None
        self.is_pending = False
        self._mirrors._add_to_device(self._writes)
        return self._writes

    def close(self, timeout_s: float) -> None:
        """Lets running work end, without applying it."""
        if self._job is not None:
            wait([self._job], timeout_s)
