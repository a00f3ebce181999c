# SPDX-License-Identifier: Apache-2.0
"""Requests to the teacher's island, through the run's store, since islands cannot reach each other.

A worker writes NAME.request, a JSON list of token sequences. The teacher writes NAME.scores, which
has for each sequence the log-probs of ids[1:], or the text of a refusal. The worker then deletes
the request, and the teacher the scores. Both act on a listing, so either may die at any point.
"""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable
from typing import Any

from yeto.engines.server import Refusal
from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.rl.ports import Store
from yeto.rl.transport.buffer import timeout_seconds

_SEQUENCES_PER_REQUEST = 32
_REQUESTS_AT_ONCE = 8
_BYTES_MAX = 1 << 28

_Question = tuple[list[int], asyncio.Future[Any]]


class QueueClient:
    def __init__(self, store: Store, worker: str) -> None:
        self._store, self._suffix = store, f"-{worker}"
        self._new: list[_Question] = []
        self._open: dict[str, list[_Question]] = {}
        self._heard_at = time.monotonic()

    @property
    def is_overdue(self) -> bool:
        return bool(self._open) and time.monotonic() - self._heard_at > timeout_seconds(self._store)

    async def score(self, ids: list[int]) -> list[float]:
        """As `Pool.score`. It has no time limit: the controller replaces a lost teacher."""
        answer = asyncio.get_running_loop().create_future()
        self._new.append((ids, answer))
        found = await answer
        if not _is_list_of(float, found) or len(found) != len(ids) - 1:
            raise Refusal(found if isinstance(found, str) else "sent a damaged answer")
        return list(found)

    async def run(self) -> None:
        await _keep_polling(self._store, self._poll)

    async def _poll(self) -> None:
        if not self._open:
            self._heard_at = time.monotonic()
        while batch := self._new[:_SEQUENCES_PER_REQUEST]:
            name = f"{time.time_ns()}-{len(self._new)}{self._suffix}"  # The oldest is served first.
            self._open[name] = batch
            del self._new[: len(batch)]
        if not self._open:
            return
        requests, answered = await _listing(self._store)
        for name, batch in list(self._open.items()):
            if name in answered:
                scores = await _read(self._store, f"{name}.scores")
                for index, (_, answer) in enumerate(self._open.pop(name)):
                    if not answer.done():
                        answer.set_result(scores[index] if len(scores) == len(batch) else None)
                self._heard_at = time.monotonic()
            elif name not in requests:
                await _write(self._store, f"{name}.request", [ids for ids, _ in batch])
        for name in requests - self._open.keys():  # Also those of an earlier process.
            if name.endswith(self._suffix):
                await asyncio.to_thread(self._store.delete, f"{name}.request")


async def serve_queue(
    store: Store,
    score: Callable[[list[int]], Awaitable[list[float]]],
    heartbeat: Callable[[], None],
) -> None:
    """Answers until it is cancelled. An error of `score` other than Refusal ends it, in an
    ExceptionGroup. `heartbeat` is called while the store works."""
    working: dict[str, list[asyncio.Task[list[float] | str]]] = {}

    async def answer(ids: Any) -> list[float] | str:
        try:
            return await score(ids) if _is_list_of(int, ids) else "got a damaged request"
        except Refusal as error:
            return str(error)

    async def poll() -> None:
        for name, parts in list(working.items()):
            if all(part.done() for part in parts):
                await _write(store, f"{name}.scores", [part.result() for part in parts])
                del working[name]
        requests, answered = await _listing(store)
        waiting = sorted(requests - answered - working.keys())
        for name in waiting[: _REQUESTS_AT_ONCE - len(working)]:
            sequences = await _read(store, f"{name}.request")
            working[name] = [tasks.create_task(answer(ids)) for ids in sequences]
        for name in answered - requests:
            await asyncio.to_thread(store.delete, f"{name}.scores")
        heartbeat()

    async with asyncio.TaskGroup() as tasks:
        await _keep_polling(store, poll)


async def _keep_polling(store: Store, poll: Callable[[], Awaitable[None]]) -> None:
    has_warned = False
    while True:
        try:
            await poll()
            has_warned = False
        except YetoError as error:
            if not has_warned:
                log.warning(f"waiting for the teacher's store {store.url}: {error.what}")
            has_warned = True
        await asyncio.sleep(max(store.poll_seconds, store.list_seconds / 4))  # Each poll lists.


async def _listing(store: Store) -> list[set[str]]:
    keys = await asyncio.to_thread(store.keys)
    return [
        {key.removesuffix(kind) for key in keys if key.endswith(kind)}
        for kind in (".request", ".scores")
    ]


async def _write(store: Store, key: str, items: list[Any]) -> None:
    await asyncio.to_thread(store.put, key, json.dumps(items, separators=(",", ":")).encode())


async def _read(store: Store, key: str) -> list[Any]:
    """Empty if the object is damaged."""
    content = await asyncio.to_thread(store.get, key, _BYTES_MAX)
    try:
        items = json.loads(content)
    except ValueError:
        return []
    return items if isinstance(items, list) else []


def _is_list_of(kind: type, items: Any) -> bool:
    return isinstance(items, list) and all(type(item) is kind for item in items)
