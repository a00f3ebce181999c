# SPDX-License-Identifier: Apache-2.0
"""The clock of episodes' time limits. It stands still while the engines sleep, load or restart."""

import asyncio
import time
from collections.abc import Callable


class ServingClock:
    """It runs from the start. For one event loop."""

    def __init__(self) -> None:
        self._running = asyncio.Event()
        self._running.set()
        self._paused_at = 0.0
        self._past_pauses = 0.0  # In seconds.
        self._on_change: Callable[[bool], None] = lambda _: None

    @property
    def is_running(self) -> bool:
        return self._running.is_set()

    def watch(self, on_change: Callable[[bool], None]) -> None:
        """Tells one watcher whether the clock runs, now and at every change."""
        self._on_change = on_change
        on_change(self.is_running)

    def set_running(self, running: bool) -> None:
        if running != self.is_running:
            self._on_change(running)
        if running and not self.is_running:
            self._past_pauses += time.monotonic() - self._paused_at
            self._running.set()
        elif self.is_running and not running:
            self._paused_at = time.monotonic()
            self._running.clear()

    def now(self) -> float:
        """`time.monotonic` without the pauses."""
        return (time.monotonic() if self.is_running else self._paused_at) - self._past_pauses

    async def until_running(self) -> None:
        await self._running.wait()

    async def sleep(self, seconds: float) -> None:
        end = self.now() + seconds
        while self.now() < end:
            await self.until_running()
            await asyncio.sleep(end - self.now())
