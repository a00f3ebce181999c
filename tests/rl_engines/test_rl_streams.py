# SPDX-License-Identifier: Apache-2.0
# ruff: noqa: F811
"""Events of several tokens, from a server in SGLang's format whose token at position n is n."""

import asyncio
import json
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from shared.rl.fake_pool import PROMPT, fake, in_event_loop, until  # noqa: F401
from shared.rl.rl_prompt_fixtures import write_jsonl

from yeto.engines import pool
from yeto.generation.journal import Journal
from yeto.learner.base import open_model
from yeto.learner.options import parse
from yeto.rl.ports import Sampling
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.rollouts.progress import GroupProgress
from yeto.rl.rollouts.worker import RolloutWorker
from yeto.rl.samples import VersionSpan
from yeto.rl.stores import open_store
from yeto.rl.transport.buffer import BufferReader, BufferSettings

FORTY = Sampling(40, (), stream_interval=16)


class HoldingServer:
    """Before position `pause_at` it waits for an abort. A token's log-prob is minus the loads."""

    def __init__(self, pause_at=None, ignores_aborts=False):
        self.pause_at, self.ignores_aborts = pause_at, ignores_aborts
        self.loads = self.generated = self.events = 0
        self.aborted = asyncio.Event()

    async def handle(self, request):
        if request.path == "/generate":
            return await self.generate(request, await request.json())
        self.loads += request.path == "/update_weights_from_disk"
        if request.path == "/abort_request" and not self.ignores_aborts:
            self.aborted.set()
        return web.json_response({})

    async def generate(self, request, body):
        response, sampling = web.StreamResponse(), body["sampling_params"]
        await response.prepare(request)
        first, unsent = len(body["input_ids"]), []

        async def send(end, finish=None):
            meta = {"finish_reason": finish, "completion_tokens": end - first}
            event = json.dumps({"meta_info": meta | {"output_token_logprobs": unsent}})
            await response.write(f"data: {event}\n\n".encode())
            self.events += 1
            unsent.clear()

        for position in range(first, end := first + sampling["max_new_tokens"]):
            if position == self.pause_at:
                self.pause_at = None
                await self.aborted.wait()
                await send(position, {"type": "abort", "message": "Aborted", "status_code": None})
                break
            unsent.append([-self.loads, position, None])
            self.generated += 1
            if position in (first, end - 1) or len(unsent) == sampling["stream_interval"]:
                await send(position + 1)
        return response


@asynccontextmanager
async def listening(server):
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", server.handle)
    async with TestServer(app) as http:
        yield str(http.make_url(""))


@asynccontextmanager
async def serving(fake, server):
    async with (
        listening(server) as url,
        fake.open("--rollout-engine", "sglang", "--rollout-url", url) as engine,
    ):
        await engine.activate(policy(fake, 1))
        yield engine


def policy(fake, version):
    return replace(fake.policy(version, is_adapter=False), probe=None)


@in_event_loop
async def test_an_event_has_several_tokens_unless_a_person_reads_along(fake):
    async with serving(fake, server := HoldingServer()) as engine:
        new = await engine.generate(PROMPT, FORTY)
        assert (new.ids, new.finish, server.events) == (list(range(3, 43)), "length", 4)
        await engine.generate(PROMPT, FORTY, (shown := []).append)
        assert ([token.id for token in shown], server.events) == (new.ids, 44)


@in_event_loop
async def test_tokens_after_the_first_stop_token_of_an_event_are_dropped(fake):
    async with serving(fake, HoldingServer()) as engine:
        new = await engine.generate(PROMPT, Sampling(40, (12, 9, 15)))
    assert (new.ids, new.logprobs, new.finish) == (list(range(3, 10)), [-1] * 7, "stop")
    assert new.versions == [VersionSpan(0, 7, 1)]


@pytest.mark.parametrize(("ignores_aborts", "old"), [(False, 27), (True, 17)])
@in_event_loop
async def test_an_update_keeps_the_held_tokens_under_the_old_version(
    fake, monkeypatch, ignores_aborts, old
):
    monkeypatch.setattr(pool, "_FLUSH_SECONDS", 0.1 if ignores_aborts else 60)
    async with serving(fake, server := HoldingServer(30, ignores_aborts)) as engine:
        sampling = replace(FORTY, journal=(journal := Journal()))
        request = asyncio.create_task(engine.generate(PROMPT, sampling))
        await until(lambda: [len(call.ids) for call in journal.calls()] == [17])
        await engine.activate(policy(fake, 2))
        new = await request
    assert new.ids == list(range(3, 43)) and new.logprobs == [-1] * old + [-2] * (40 - old)
    assert new.versions == [VersionSpan(0, old, 1), VersionSpan(old, 40, 2)]
    assert server.generated == 40 + 27 - old


@in_event_loop
async def test_a_preempted_worker_saves_the_held_tokens(fake, llama_folder):
    data = write_jsonl(fake.folder / "p.jsonl", [{"prompt": "1 + 1 ="}])
    store = open_store(fake.folder / "store")
    settings = BufferSettings(1, 0, True, False, 1, 1)
    reader = BufferReader(store.child("buffer"), settings, None, clock=lambda: 0)
    reader.announce("v0", 0)
    async with listening(server := HoldingServer()) as url:
        options = parse([
            "--training-mode=rl", f"--model={llama_folder}", f"--data={data}", "--device=cpu",
            "--n-samples-per-prompt=2", "--reward-function=regex:1", f"--out-dir={fake.folder}",
            "--rollout-max-response-len=40", "--rollout-engine=sglang", f"--rollout-url={url}",
        ])  # fmt: skip
        base = open_model(options, fetch_weights=False)
        prompts = Prompts(options, base)
        server.pause_at = len(prompts.at(0).ids) + 27
        worker = RolloutWorker(options, base, prompts, store)
        worker._fetcher = SimpleNamespace(fetch=lambda _: policy(fake, 0), retire=lambda _: None)
        task = asyncio.create_task(worker.run())

        def received():
            reader.poll()
            return sum(one.progress.tokens for one in worker._unfinished._running.values())

        await until(lambda: received() == 40 + 1)
        task.cancel()
        await asyncio.wait([task])
    saved = store.child("unfinished")
    (key,) = saved.keys()
    assert GroupProgress.decode(saved.get(key, 1 << 20)).tokens == server.generated == 40 + 27
