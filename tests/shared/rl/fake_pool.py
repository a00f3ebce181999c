# SPDX-License-Identifier: Apache-2.0
"""A pool of engines whose servers are rl_fake_engine.py."""

import asyncio
import functools
import json
import sys
from dataclasses import replace

import pytest

from shared.paths import SHARED
from shared.rl.rl_engine_fixtures import engine_options
from yeto import engines
from yeto.engines import open_engines
from yeto.rl.ports import Policy, Probe, Sampling

PROMPT = [0, 1, 2]
TEN = Sampling(10, ())
CONFIG = {"model_type": "llama", "vocab_size": 320, "max_position_embeddings": 64}


def in_event_loop(test):
    @functools.wraps(test)
    def run(*arguments, **keywords):
        asyncio.run(asyncio.wait_for(test(*arguments, **keywords), 120))

    return run


async def until(condition):
    while not condition():
        await asyncio.sleep(0.01)  # Polls; conditions are about other processes.


class Fake:
    def __init__(self, folder):
        self.folder = folder
        self.python = folder / "python"
        script = SHARED / "rl/rl_fake_engine.py"
        self.python.write_text(f'#!/bin/sh\nexec "{sys.executable}" -S "{script}" "$@"\n')
        self.python.chmod(0o755)
        (folder / "calls").touch()
        self.base = self.policy(0, is_adapter=False).folder

    def policy(self, version, is_adapter=True, **config):
        folder = self.folder / f"policy-{version}"
        folder.mkdir(exist_ok=True)
        (folder / "value").write_text(str(version))
        (folder / "config.json").write_text(json.dumps(CONFIG | config))
        return Policy(folder, version, is_adapter, Probe(PROMPT, [-version] * 2, 0.01))

    def open(self, *flags, devices=(0,), shared=False):
        if "--rollout-url" not in flags:
            flags += ("--rollout-python", str(self.python))
        options = engine_options(self.base, "--rollout-engine", "hf", *flags)
        return open_engines(options, self.base, self.folder / "scratch", devices, shared)

    def ask_for(self, fault):
        (self.folder / fault).touch()

    def calls(self, *names):
        lines = (self.folder / "calls").read_text().splitlines()
        return [call for call in map(json.loads, lines) if call["call"] in names]

    async def stall(self, engine):
        """A request that has four tokens, and whose server sends no more."""
        self.ask_for("hang-at-7")
        before = sum(slot.events for slot in engine._slots)
        request = asyncio.create_task(engine.generate(PROMPT, TEN))
        await until(lambda: sum(slot.events for slot in engine._slots) == before + 4)
        await until(lambda: not (self.folder / "hang-at-7").exists())
        return request


@pytest.fixture
def fake(tmp_path, monkeypatch):
    monkeypatch.setenv("FAKE_ENGINE", str(tmp_path))
    monkeypatch.setattr(engines, "LIMITS", replace(engines.LIMITS, retry_seconds=0.02))
    return Fake(tmp_path)
