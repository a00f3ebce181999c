# SPDX-License-Identifier: Apache-2.0
"""Environments of the real verifiers library. Each test runs this file with only loopback."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from shared.engine_envs import LOOPBACK_ONLY, install
from shared.rl.rl_agent_fixtures import ScriptedEngine, agent_options, make_chat, run_episodes

from yeto.errors import YetoError
from yeto.rl.agents import check_agent, open_agent, verifiers_player
from yeto.rl.ports import Sampling
from yeto.rl.samples import Prompt

pytestmark = pytest.mark.slow(reason="installs four releases of verifiers")
END = "<|im_end|>"
CALL = '<tool_call>{"name": "multiply", "arguments": {"a": 6, "b": 7}}</tool_call>'

WITH_RUBRIC = '''
import os, time
import verifiers as vf
from datasets import Dataset
from math_verify import parse, verify

def multiply(a: int, b: int) -> int:
    """Multiplies."""
    return a * b

async def correct(completion, answer):
    if (text := completion[-1]["content"]) == "crash":
        os._exit(1)
    if text == "hang":
        open("hung", "w").close()
        time.sleep(9999)
    return float(verify(parse(answer), parse(text or "")))  # This needs the main thread.

def shortest(completions) -> list[float]: ...

def load_environment(weight=1, grouped=False):
    print("loading")
    rows = Dataset.from_list([{"question": "What is 6 * 7?", "answer": "42"}])
    rubric = vf.Rubric(funcs=[shortest if grouped else correct], weights=[weight])
    return vf.ToolEnv(dataset=rows, tools=[multiply], rubric=rubric, system_prompt="Be brief.")
'''

WITH_TASKSET = """
import verifiers.v1 as vf
from anthropic import AsyncAnthropic
from openai import AsyncOpenAI
from verifiers.v1.runtimes import ProgramResult
from verifiers.v1.utils.score import verify_boxed_math_answer

class Data(vf.TaskData):
    answer: str

class Product(vf.Task[Data]):
    @vf.reward(weight=2)
    async def correct(self, trace):
        return verify_boxed_math_answer(trace.last_reply, self.data.answer)

class Config(vf.TasksetConfig):
    factor: int = 1

class Products(vf.Taskset[Product, Config]):
    def load(self):
        data = Data(prompt=f"What is 6 * {self.config.factor}?", answer=str(6 * self.config.factor))
        yield Product(data, self.config.task)

class AskTwice(vf.Harness[vf.HarnessConfig]):  # The built-in harnesses download packages.
    EXECUTES_CODE = NEEDS_CONTAINER = False

    async def launch(self, ctx, trace, runtime, endpoint, secret, mcp_urls, data):
        said = [{"role": "user", "content": data.prompt}]
        async with AsyncOpenAI(base_url=endpoint, api_key=secret) as client:
            async with client.responses.stream(model=ctx.model, input=said) as stream:
                text = (await stream.get_final_response()).output_text
        said += [{"role": "assistant", "content": text}, {"role": "user", "content": "Sure?"}]
        async with AsyncAnthropic(base_url=endpoint.removesuffix("/v1"), api_key=secret) as client:
            async with client.messages.stream(model=ctx.model, messages=said, max_tokens=99) as one:
                await one.until_done()
        return ProgramResult(0, "", "")

__all__ = ["Products", "AskTwice"]
"""

WITH_HARBOR = """
from pathlib import Path
import verifiers.v1 as vf
from verifiers.v1.tasksets.harbor import HarborConfig, HarborTask
from verifiers.v1.tasksets.harbor.taskset import parse_task
from mine import AskTwice

class WithoutContainer(HarborTask):
    async def finalize(self, trace): ...
    async def stage_verifier(self, trace): ...

    @vf.reward
    async def solved(self, trace):
        return float(Path(self.data.task_dir, "tests/test.sh").read_text() == trace.last_reply)

class Local(vf.Taskset[WithoutContainer, HarborConfig]):
    def load(self):
        data = parse_task(Path("sums").absolute(), 0, self.config)
        yield WithoutContainer(data, self.config.task)

__all__ = ["Local", "AskTwice"]
"""


@pytest.mark.parametrize("release", ["0.1.9", "0.1.14", "0.4.0", "0.5.2"])
def test_an_environment_runs_unchanged(release, tmp_path):
    paths = [install(f"verifiers_{release}"), install("verifiers_shared"), *sys.path]
    variables = os.environ | {"PYTHONPATH": ":".join(map(str, paths)), "HOME": str(tmp_path)}
    command = [*LOOPBACK_ONLY, sys.executable, __file__, release]
    subprocess.run(command, env=variables, cwd=tmp_path, check=True, timeout=600)


def play(name, settings, replies, count, after_export=lambda row: None, **more):
    """Exports the only task, and runs episodes of it."""
    command = [sys.executable, "-m", "yeto.rl.agents.verifiers_env", name, *settings]
    row, chat = json.loads(subprocess.check_output(command)), make_chat("qwen")
    after_export(row)
    engine, prompt = ScriptedEngine(chat, [one + END for one in replies]), row.pop("prompt")
    options = agent_options(rl_env=name, rl_env_arg=settings, rl_episode_timeout=300, **more)
    episodes = run_episodes(chat, engine, options, row, count, prompt)
    assert episodes[0].error == "", episodes[0].error
    (sample,) = episodes[0].samples
    assert all(one.lacks_final_reward == one.is_truncated for one in episodes)
    print([episode.error for episode in episodes])
    return [(one.reward, one.finish) for one in episodes], chat.decode(sample.ids)


def plan(name, *settings):
    return check_agent(agent_options(rl_env=name, rl_env_arg=settings))[0]


def check_rubric():
    Path("mine.py").write_text(WITH_RUBRIC)
    name, replies = "mine.py:load_environment", [CALL, "42", "41", "", CALL, CALL, "crash", "42"]
    results, text = play(name, ["weight=3"], replies, 6, rl_max_turns=2)
    assert results[:4] == [(3, "stop"), (0, "stop"), (0, "stop"), (0, "turns")], results
    assert results[4:] == [(None, "error"), (3, "stop")], results
    assert text.count("Be brief.") == 1 and "<tool_response>\n42" in text, text
    with pytest.raises(YetoError, match="shortest scores a whole group"):
        plan(name, "grouped=true")
    asyncio.run(check_hang(name))


async def check_hang(name):
    verifiers_player._CANCEL_SECONDS, chat = 0, make_chat("qwen")
    engine = ScriptedEngine(chat, [f"hang{END}", f"42{END}", f"42{END}"])
    task = Prompt([], "6 * 7?", {"answer": "42"}, "rows:1"), Sampling(99, chat.stop_ids)
    async with open_agent(agent_options(rl_env=name, rl_episode_timeout=300), engine, chat) as one:
        hung = asyncio.create_task(one.run(*task))
        while not (Path("hung").exists() or hung.done()):
            await asyncio.sleep(0.05)
        assert hung.cancel()
        await one.run(*task)  # It may still reach the old process, and fail with it.
        assert (await one.run(*task)).reward == 1


def check_taskset():
    Path("mine.py").write_text(WITH_TASKSET)
    name, replies = "mine.py:Products", ["hm", r"\boxed{42}", "hm", r"\boxed{41}", "x" * 600]
    results, text = play(name, ["taskset.factor=7"], replies, 3)
    assert results == [(2, "stop"), (0, "stop"), (None, "length")], results
    assert "6 * 7" in text and "Sure?" in text, text
    assert "NullHarness in the subprocess runtime" in plan(name, "agent.harness.id=null")
    check_docker(name)
    with pytest.raises(YetoError, match="judges.0.base_url is not set"):
        plan(name, 'taskset.task.judges=[{"id": "reference"}]')
    with pytest.raises(YetoError, match="must play one agent"):
        plan(name, "id=user-sim")


def check_docker(name):
    Path("bin").mkdir()
    os.environ["PATH"] = str(Path("bin").absolute())  # The machine's own Docker is never asked.
    options = agent_options(rl_env=name, rl_env_arg=["agent.harness.id=bash"])
    with pytest.raises(YetoError, match="Docker, which is not installed"):
        check_agent(options)
    remote = replace(options, rollout_remote=True)
    assert "the islands that generate need Docker" in check_agent(remote)[0]
    (docker := Path("bin/docker")).write_text("#!/bin/sh\necho no daemon >&2; exit 1\n")
    docker.chmod(0o755)
    chat = make_chat("qwen")
    with pytest.raises(YetoError, match=r"cannot be used \(no daemon"):
        run_episodes(chat, ScriptedEngine(chat, []), remote, {}, 1, "Hi")
    docker.write_text("#!/bin/sh\n")
    assert "BashHarness in the docker runtime" in check_agent(options)[0]


def check_harbor():
    Path("harbored.py").write_text(WITH_HARBOR)
    files = {"task.toml": "", "instruction.md": "What is 6 * 7?", "tests/test.sh": "42"}
    for name, text in (files | {"environment/.keep": ""}).items():
        Path("sums", name).parent.mkdir(parents=True, exist_ok=True)
        Path("sums", name).write_text(text)
    name, replies = "harbored.py:Local", ["hm", "42", "hm", "41"]
    assert "in the docker runtime" in plan(name)
    settings = ["agent.runtime.type=subprocess"]
    results, _ = play(name, settings, replies, 2, lambda _: shutil.rmtree("sums"))
    assert results == [(1, "stop"), (0, "stop")], results
    chat, row = make_chat("qwen"), {"task_dir": "/elsewhere/sums"}
    options = agent_options(rl_env=name, rl_env_arg=settings, rl_episode_timeout=300)
    (episode,) = run_episodes(chat, ScriptedEngine(chat, []), options, row, 1, "Hi")
    assert "lacks the task's folder /elsewhere/sums" in episode.error, episode.error
    with pytest.raises(YetoError, match="judges.0.base_url is not set"):
        plan(name, 'taskset.task.judges=[{"id": "decision"}]')


if __name__ == "__main__":
    check_rubric() if sys.argv[1].startswith("0.1.") else check_taskset()
    if sys.argv[1] == "0.5.2":
        check_harbor()
