# SPDX-License-Identifier: Apache-2.0
"""Runs users' agents and environments outside the rollout worker's event loop, so that code that
blocks or hangs cannot stop the worker. All threads are daemons: one that hangs is left behind."""

import asyncio
import inspect
import os
import threading
import traceback
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from queue import SimpleQueue
from subprocess import CalledProcessError
from typing import Any

from yeto.learner.process.signals import unblock_term

_RESPONSE_SECONDS = 1.0
_STDERR_MAX = 400  # Characters. A program that fails gives its reason last.


class UserError(Exception):
    """The user's code raised an exception, or broke its contract."""

    @classmethod
    def of(cls, error: BaseException) -> "UserError":
        frames = traceback.extract_tb(error.__traceback__)[1:2]  # The first frame is ours.
        place = "".join(f" ({frame.filename}:{frame.lineno})" for frame in frames)
        said = error.stderr if isinstance(error, CalledProcessError) else None
        ending = f": {os.fsdecode(said[-_STDERR_MAX:]).strip()!r}" if said else ""
        described = cls(f"{type(error).__name__}: {error}{place}{ending}")
        described.__cause__ = error
        return described


class UserLoop:
    """One event loop for the coroutines of all episodes, which may share clients and locks."""

    def __init__(self) -> None:
        self.replacements = 0
        self._start()

    def _start(self) -> None:
        loop = self._loop = asyncio.new_event_loop()

        def serve() -> None:
            unblock_term()
            with asyncio.Runner(loop_factory=lambda: loop) as runner:
                runner.get_loop().run_forever()

        threading.Thread(target=serve, name="agent loop", daemon=True).start()

    async def wait_for(self, work: Awaitable[Any]) -> Any:
        async def guarded() -> Any:
            try:
                return await work
            except (Exception, SystemExit, asyncio.CancelledError) as error:
                raise UserError.of(error) from error

        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(guarded(), self._loop))

    async def replace_if_blocked(self) -> None:
        """Later episodes get a new loop. Those in the old one end at their time limit."""
        loop = self._loop
        ping = asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop)
        done, _ = await asyncio.wait([asyncio.wrap_future(ping)], timeout=_RESPONSE_SECONDS)
        if not done and loop is self._loop:
            self.replacements += 1
            self._start()

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)


class UserThread:
    """Makes all plain calls of one episode, so that an environment stays in one thread."""

    def __init__(self, loop: UserLoop) -> None:
        self._loop = loop
        self._jobs: SimpleQueue[Any] = SimpleQueue()
        threading.Thread(target=self._serve, name="agent", daemon=True).start()

    async def call(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """The result of a plain or async function. Raises UserError."""
        future: Future[Any] = Future()
        self._jobs.put((future, function, arguments, keywords))
        result = await asyncio.wrap_future(future)
        return await self._loop.wait_for(result) if inspect.isawaitable(result) else result

    def close(self) -> None:
        self._jobs.put(None)

    def _serve(self) -> None:
        unblock_term()
        for future, function, arguments, keywords in iter(self._jobs.get, None):
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*arguments, **keywords))
                except BaseException as error:
                    future.set_exception(UserError.of(error))
