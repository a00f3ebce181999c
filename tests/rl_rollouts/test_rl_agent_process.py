# SPDX-License-Identifier: Apache-2.0
"""Agents in their own process: its variables, and what must work across that border."""

import asyncio
from pathlib import Path

import pytest
from shared.models.chat_fixtures import make_tokenizer
from shared.rl.rl_agent_fixtures import QUESTION, ScriptedEngine, agent_options, assert_exact

from yeto.errors import YetoError
from yeto.generation.journal import Journal
from yeto.generation.serving_clock import ServingClock
from yeto.rl.agents._agent_process import open_agent_process
from yeto.rl.ports import Sampling
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.samples import Prompt, VersionSpan

CODE = """
import json, os, subprocess, urllib.request

AT_IMPORT = os.environ.get("HF_TOKEN")

class Shell:
    def reset(self, **_):
        pass

    def step(self, action):
        return subprocess.getoutput(action) + str(AT_IMPORT), 1.0, action == "true", False, {}

def ask(base_url, prompt, metadata):
    body = json.dumps({"model": "m", "messages": prompt}).encode()
    urllib.request.urlopen(f"{base_url}/chat/completions", body).read()

def crash(base_url, prompt, metadata):
    os._exit(3)
"""


@pytest.fixture
def chat(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("agents.py").write_text(CODE)
    make_tokenizer("qwen").save_pretrained("tokenizer")
    return ChatTokenizer(tmp_path / "tokenizer")


def play(chat, engine, clock=None, journal=None, reward_env=(), **options):
    async def main():
        given = agent_options(reward_env=reward_env, **options)
        sampling = Sampling(512, chat.stop_ids, seed=1, journal=journal)
        async with open_agent_process(given, engine, clock or ServingClock(), chat) as agent:
            return await asyncio.wait_for(agent.run(Prompt([], QUESTION, {}, "f:1"), sampling), 120)

    return asyncio.run(main())


def test_the_policys_commands_see_only_named_variables(chat, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "secret")
    monkeypatch.setenv("JUDGE", "named")
    engine = ScriptedEngine(chat, ["echo $HF_TOKEN/$JUDGE/<|im_end|>", "true<|im_end|>"])
    episode = play(chat, engine, rl_env="agents:Shell", reward_env=["JUDGE"])
    assert episode.messages[1]["content"] == "/named/None" and episode.reward == 2
    assert_exact(episode, engine)


def test_the_time_limit_waits_for_paused_engines_and_keeps_the_tokens_so_far(chat):
    clock, journal, ids = ServingClock(), Journal(), chat.encode("half")

    class Engine:
        async def generate(self, context, sampling):
            call = sampling.journal.begin_call(context, sampling.max_tokens)
            clock.set_running(False)
            await asyncio.sleep(2.5)  # Longer than the limit.
            call.ids += ids
            call.logprobs += [-1.0] * len(ids)
            call.versions.append(VersionSpan(0, len(ids), 0))
            clock.set_running(True)
            await asyncio.Event().wait()

    flags = dict(custom_agent_function_path="agents:ask", rl_episode_timeout=2)
    episode = play(chat, Engine(), clock, journal, **flags)
    (sample,) = episode.samples
    assert episode.finish == "time" and sample.ids[sample.loss_mask].tolist() == ids
    assert [call.ids for call in journal.calls()] == [ids]


class BrokenEngine:
    async def generate(self, context, sampling):
        raise YetoError("E_UNREACHABLE", "the engine is gone")


@pytest.mark.parametrize(
    ("name", "said"),
    [("ask", "the engine is gone"), ("crash", "exited with code 3"), ("absent", "has no `absent`")],
)
def test_failures_reach_the_worker(chat, name, said):
    with pytest.raises(YetoError, match=said):
        play(chat, BrokenEngine(), custom_agent_function_path=f"agents:{name}")
