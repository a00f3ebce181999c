# SPDX-License-Identifier: Apache-2.0
# ruff: noqa: F811
"""The rollout worker between a real buffer and a fake engine in a real process."""

import asyncio
import gc
from types import SimpleNamespace

import pytest
from shared.rl.fake_pool import fake, in_event_loop  # noqa: F401
from shared.rl.rl_prompt_fixtures import write_jsonl

from yeto.engines import Pool
from yeto.learner.base import open_model
from yeto.learner.options import parse
from yeto.rl import rollout
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.rollouts.worker import RolloutWorker
from yeto.rl.stores import open_store
from yeto.rl.transport.buffer import BufferReader, BufferSettings


@pytest.mark.parametrize(("flag", "most"), [("4", 4), ("7", 6), ("auto", 16)])
@in_event_loop
async def test_concurrency_limits_responses_in_flight(flag, most, fake, llama_folder, monkeypatch):
    folder = fake.folder
    write_jsonl(folder / "p.jsonl", [{"prompt": f"{n} + 1 =", "answer": n} for n in range(8)])
    options = parse([
        "--training-mode=rl", f"--model={llama_folder}", f"--data={folder}/p.jsonl", "--device=cpu",
        f"--rollout-concurrency={flag}", "--n-samples-per-prompt=2", "--reward-function=regex:1",
        f"--rollout-python={fake.python}", f"--out-dir={folder}", "--rollout-max-response-len=4",
    ])  # fmt: skip
    base, store = open_model(options, fetch_weights=False), open_store(folder / "store")
    worker = RolloutWorker(options, base, Prompts(options, base), store)
    worker._fetcher = SimpleNamespace(fetch=lambda key: fake.policy(0), retire=lambda policy: None)
    running, counts, generate = [], [], Pool.generate

    async def counted(*arguments):
        running.append(None)
        counts.append(len(running))
        result = await generate(*arguments)
        running.pop()
        return result

    monkeypatch.setattr(Pool, "generate", counted)
    reader = BufferReader(store.child("buffer"), BufferSettings(8, 0, True, False, 1, 1), None)
    reader.announce("v0", 0)
    task = asyncio.create_task(worker.run())
    while not (task.done() and task.result()) and not reader.take():
        reader.poll()
        await asyncio.sleep(0.01)  # Polls, as a trainer does.
    task.cancel()
    await asyncio.wait([task])
    assert (max(counts), len(counts)) == (most, 16)
    assert f"--batch-size={flag.replace('auto', '64')}" in fake.calls("start")[0]["arguments"]


@pytest.mark.parametrize("is_stopped", [True, False])
def test_an_island_reports_an_error_of_its_worker_unless_it_is_being_stopped(
    is_stopped, llama_folder, tmp_path, monkeypatch, caplog
):
    prompts = write_jsonl(tmp_path / "p.jsonl", [{"prompt": f"{n} + 1 ="} for n in range(8)])
    places = f"--model={llama_folder}", f"--data={prompts}", f"--out-dir={tmp_path}"
    options = parse(["--training-mode=rl", "--rollout-max-response-len=4", *places])

    async def serve():
        async def fail(worker):
            try:
                if is_stopped:
                    island.cancel()
                    await asyncio.Event().wait()
            finally:
                raise ConnectionError("the engine has ended")

        monkeypatch.setattr(RolloutWorker, "run", fail)
        base = open_model(options, fetch_weights=False)
        island = asyncio.create_task(rollout._serve(options, base))
        with pytest.raises(asyncio.CancelledError if is_stopped else ConnectionError):
            await island

    asyncio.run(serve())
    gc.collect()
    assert "never retrieved" not in caplog.text
