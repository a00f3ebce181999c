# SPDX-License-Identifier: Apache-2.0
# ruff: noqa: F811
"""A group that one rollout worker has begun continues on another."""

import asyncio
import gzip
import random
from dataclasses import replace
from types import SimpleNamespace

import pytest
from shared.rl.fake_pool import TEN, fake, in_event_loop, until  # noqa: F401
from shared.rl.rl_prompt_fixtures import write_jsonl

from yeto.generation.journal import Call, Journal
from yeto.learner.base import open_model
from yeto.learner.options import parse
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.rollouts import worker as worker_module
from yeto.rl.rollouts.progress import EpisodeProgress, GroupProgress
from yeto.rl.rollouts.unfinished import UnfinishedGroups
from yeto.rl.samples import Episode, VersionSpan
from yeto.rl.stores import open_store
from yeto.rl.transport.buffer import BufferReader, BufferSettings


def start_worker(options, seat, store, fake):
    options = replace(options, seat=seat, out_dir=f"{fake.folder}/{seat}")
    base = open_model(options, fetch_weights=False)
    worker = worker_module.RolloutWorker(options, base, Prompts(options, base), store)
    worker._fetcher = SimpleNamespace(fetch=lambda key: fake.policy(0), retire=lambda policy: None)
    return worker, asyncio.create_task(worker.run())


def worker_options(fake, llama_folder, *flags):
    """With the length of the prompt."""
    data = write_jsonl(fake.folder / "p.jsonl", [{"prompt": "1 + 1 ="}])
    options = parse([
        "--training-mode=rl", f"--model={llama_folder}", f"--data={data}", "--device=cpu",
        "--n-samples-per-prompt=3", "--reward-function=regex:1", "--rollout-max-response-len=10",
        f"--rollout-python={fake.python}", f"--out-dir={fake.folder}", *flags,
    ])  # fmt: skip
    return options, len(Prompts(options, open_model(options, fetch_weights=False)).at(0).ids)


@pytest.mark.parametrize("has_notice", [True, False])
@in_event_loop
async def test_only_the_missing_tokens_are_generated(has_notice, fake, llama_folder, monkeypatch):
    options, start = worker_options(fake, llama_folder)
    fake.ask_for(f"hang-at-{start + 4}")
    store = open_store(fake.folder / "store")
    saved = store.child("unfinished")
    # The trainer's clock stands still, so it never takes a silent worker for dead.
    settings = BufferSettings(1, 0, True, False, 1, 1)
    reader = BufferReader(store.child("buffer"), settings, None, clock=lambda: 0)
    reader.announce("v0", 0)
    monkeypatch.setattr(worker_module, "_SAVE_SECONDS", 1000 if has_notice else 0.01)
    first, task = start_worker(options, 1, store, fake)

    def is_halfway():
        reader.poll()
        if has_notice:
            groups = [one.progress for one in first._unfinished._running.values()]
            return [(one.finished_episodes, one.tokens) for one in groups] == [(2, 24)]
        groups = [GroupProgress.decode(saved.get(key, 1 << 20)) for key in list(saved.keys())]
        return [one.finished_episodes for one in groups] == [2]

    await until(is_halfway)
    first._is_fenced = not has_notice  # It then writes nothing more, as if it were killed.
    task.cancel()
    await asyncio.wait([task])

    monkeypatch.setattr(worker_module, "_SAVE_SECONDS", 0.01)
    _, task = start_worker(options, 2 if has_notice else 1, store, fake)
    await until(lambda: reader.poll() or (reader.status().ready_groups and not saved.keys()))
    task.cancel()
    await asyncio.wait([task])
    (group,) = reader.take()
    responses = [one.samples[0].ids[start:].tolist() for one in group.episodes]
    assert responses == [list(range(start, start + 10))] * 3
    (continued,) = fake.calls("generate")[3:]
    if has_notice:
        assert continued["max_tokens"] == 6
        assert reader.status().episodes == {"finished": 0, "limit": 3, "abandoned": 0, "lost": 0}


@in_event_loop
async def test_a_long_response_holds_only_its_own_place(fake, llama_folder):
    options, start = worker_options(fake, llama_folder, "--rollout-concurrency=6")
    fake.ask_for(f"hang-at-{start}")
    store = open_store(fake.folder / "store")
    reader = BufferReader(store.child("buffer"), BufferSettings(1, 0, True, False, 1, 1), None)
    reader.announce("v0", 0)
    worker, task = start_worker(options, 1, store, fake)
    await until(lambda: reader.poll() or worker._unfinished.waiting_episodes == 2)
    await until(lambda: not (fake.folder / f"hang-at-{start}").exists())
    fake.ask_for(f"hang-at-{start}")
    reader = BufferReader(store.child("buffer"), BufferSettings(3, 0, True, False, 1, 1), None)
    reader.announce("v0", 0)
    await until(lambda: reader.poll() or reader.status().ready_groups)
    assert len(fake.calls("generate")) == 9
    task.cancel()
    await asyncio.wait([task])


@pytest.mark.parametrize(("second_tool_result", "requests", "lost"), [(50, 2, 0), (51, 3, 1)])
@in_event_loop
async def test_an_agent_gets_its_replies_back_while_it_asks_the_same(
    second_tool_result, requests, lost, fake
):
    def agent(tool_result, error):
        async def run(prompt, sampling):
            reply = await engine.generate([1, 2], sampling)
            await engine.generate([1, 2, *reply.ids, tool_result], sampling)
            return Episode([], "stop", error=error)

        return SimpleNamespace(run=run)

    async with fake.open() as engine:
        await engine.activate(fake.policy(0))
        group = GroupProgress.new(1)
        await group.episodes[0].play(agent(50, "interrupted"), None, TEN)
        group = GroupProgress.decode(group.encode())
        await group.episodes[0].play(agent(second_tool_result, ""), None, TEN)
    assert (len(fake.calls("generate")), group.lost_attempts) == (requests, lost)


@pytest.mark.parametrize(("has_notice", "lost"), [(True, 0), (False, 1)])
def test_an_episode_without_saved_tokens_is_lost_only_in_a_kill(has_notice, lost):
    async def run(prompt, sampling):
        return Episode([], "stop")

    saved = GroupProgress([EpisodeProgress(Journal())]).copy(is_final=has_notice)
    group = GroupProgress.decode(saved.encode())
    asyncio.run(group.episodes[0].play(SimpleNamespace(run=run), None, TEN))
    assert group.lost_attempts == lost


def example(**metadata):
    call = Call("key", [5], [-1.0], [VersionSpan(0, 1, 3)])
    finished = Episode([], "stop", 1.0, messages=[{"content": "a"}], metadata=metadata)
    return GroupProgress([EpisodeProgress(Journal([call]), one) for one in (finished, None)])


def test_an_agents_result_is_saved_unless_it_may_hold_a_secret():
    group = example(steps=3, answer="a")
    assert GroupProgress.decode(group.encode()).episodes[0].finished == group.episodes[0].finished
    content = example(databases=[{"password": "not-for-the-store"}]).encode()
    assert b"not-for" not in gzip.decompress(content)
    assert GroupProgress.decode(content).tokens == 2


@pytest.mark.parametrize(("version_min", "tokens"), [(3, 1), (4, 0)])
@in_event_loop
async def test_stale_and_damaged_tokens_are_not_continued(version_min, tokens, tmp_path):
    store = open_store(tmp_path)
    store.child("unfinished").put("7.a.json.gz", example().encode())
    store.child("unfinished").put("7.b.json.gz", example().encode()[:-9])
    groups = UnfinishedGroups(store, "c", 2)
    assert (await groups.begin(7, await groups.keys(), version_min)).tokens == tokens
    assert (await groups.begin(70, await groups.keys(), version_min)).tokens == 0


def test_a_changed_byte_is_refused_or_harmless():
    content = example().encode()
    chance = random.Random(0)
    for index in range(len(content)):
        changed = bytearray(content)
        changed[index] ^= chance.randrange(1, 256)
        found = GroupProgress.decode(bytes(changed))
        assert found is None or gzip.decompress(found.encode()) == gzip.decompress(content)
