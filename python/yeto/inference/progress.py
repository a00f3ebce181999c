# SPDX-License-Identifier: Apache-2.0
"""Works through rows, and says how far it has come."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator

from yeto.inference.request import say

_SECONDS = 15


class Progress:
    def __init__(self, what: str, count: int | None = None, done: int = 0) -> None:
        self._what, self._count, self._done = what, count, done
        self._said = time.monotonic()

    def advance(self) -> None:
        self._done += 1
        if self._done == self._count or time.monotonic() - self._said > _SECONDS:
            self._said = time.monotonic()
            total = "rows" if self._count is None else f"of {self._count:,}"
            say(f"{self._what} {self._done:,} {total}")


async def for_each[Row](
    rows: Iterator[Row], job: Callable[[Row], Awaitable[None]], width: int, progress: Progress
) -> None:
    """Runs the job for each row, `width` at a time. The first error ends them all."""

    async def work() -> None:
        for row in rows:
            await job(row)
            progress.advance()

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(width):
                group.create_task(work())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
