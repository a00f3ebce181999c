# SPDX-License-Identifier: Apache-2.0
"""Requests to the teacher's island."""

import asyncio
import random

import pytest
from shared.rl.fake_pool import in_event_loop, until

from yeto.engines.server import Refusal
from yeto.errors import YetoError
from yeto.rl.stores import open_store
from yeto.rl.teacher.teacher_queue import QueueClient, serve_queue


async def score(ids):
    if not ids[0]:
        raise Refusal("refused it")
    return [-float(token) for token in ids[1:]]


@in_event_loop
async def test_requests_survive_a_lost_teacher_and_a_failing_store(tmp_path):
    store, rng, asked = open_store(tmp_path), random.Random(0), []
    store.put("1-island-1.request", b"{of a dead worker")
    store.poll_seconds = 0.001

    def flaky(call):
        def wrapped(*arguments):
            if rng.random() < 0.3:
                raise YetoError("E_IO", "the store is away")
            return call(*arguments)

        return wrapped

    async def hang(ids):
        asked.append(ids)
        await asyncio.Event().wait()

    store.put, store.get, store.keys = map(flaky, (store.put, store.get, store.keys))
    clients = [QueueClient(store, name) for name in ("island-1", "island-11")]
    tasks = [asyncio.create_task(one.run()) for one in clients]
    answers = asyncio.gather(*(clients[n % 2].score([1, n, 2]) for n in range(300)))
    lost = asyncio.create_task(serve_queue(store, hang, lambda: None))
    await until(lambda: asked)
    lost.cancel()
    tasks.append(asyncio.create_task(serve_queue(store, score, lambda: None)))
    assert await answers == [[-n, -2] for n in range(300)]
    with pytest.raises(Refusal, match="refused it"):
        await clients[0].score([0, 1])
    await until(lambda: not open_store(tmp_path).keys())


@pytest.mark.parametrize("answer", [b"\xff", b"{}", b"[]", b"[[null]]", b"[[-1.0,-2.0]]"])
@in_event_loop
async def test_a_late_answer_is_noticed_and_a_damaged_one_refused(tmp_path, monkeypatch, answer):
    monkeypatch.setattr("yeto.rl.teacher.teacher_queue.timeout_seconds", lambda _: 0)
    client = QueueClient(store := open_store(tmp_path), "island-0")
    request, polling = map(asyncio.create_task, (client.score([1, 2]), client.run()))
    await until(lambda: client.is_overdue and store.keys())
    store.put(store.keys()[0].replace("request", "scores"), answer)
    with pytest.raises(Refusal, match="damaged"):
        await request
    assert not (client.is_overdue or polling.done())
