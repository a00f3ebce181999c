# SPDX-License-Identifier: Apache-2.0
"""A host that has only Python and sshd trains with the real verifiers and openai."""

import json
import subprocess
import sys
from importlib import metadata

import pytest
from shared.rl.rl_runs import RlRun, rl  # noqa: F401
from shared.runs.lab import lab  # noqa: F401
from uv import find_uv_bin

from yeto.environments import _baseline
from yeto.node_install import CPU

REQUIREMENTS = ["verifiers==0.5.2", "openai"]
TASK = """
import verifiers.v1 as vf
from openai import AsyncOpenAI
from verifiers.v1.runtimes import ProgramResult

class Greeting(vf.Task[vf.TaskData]):
    @vf.reward
    async def is_odd(self, trace):
        return float(len(trace.last_reply or "") % 2)

class Greetings(vf.Taskset[Greeting, vf.TasksetConfig]):
    def load(self):
        for number in range(16):
            yield Greeting(vf.TaskData(prompt=f"{number}?"), self.config.task)

class Ask(vf.Harness[vf.HarnessConfig]):  # The built-in harnesses download packages.
    EXECUTES_CODE = NEEDS_CONTAINER = False

    async def launch(self, ctx, trace, runtime, endpoint, secret, mcp_urls, data):
        said = [{"role": "user", "content": data.prompt}]
        async with AsyncOpenAI(base_url=endpoint, api_key=secret) as client:
            await client.chat.completions.create(model=ctx.model, messages=said)
        return ProgramResult(0, "", "")

__all__ = ["Greetings", "Ask"]
"""
REWARD = """
def judge(sample):
    import openai

    return 10.0 * ("/box1/.yeto/environments/user-packages/" in openai.__file__)
"""


def download_wheels(folder):
    """The hosts have no network, so this folder is their index."""
    ours = [str(need) for need in _baseline.of_yeto(["rl", "object-store"]).needs]
    pins = [f"{name}=={metadata.version(name)}" for name in ("transformers", "tokenizers")]
    pip = [sys.executable, "-m", "pip", "wheel", "--quiet", f"--wheel-dir={folder}"]
    subprocess.run([*pip, *ours, *pins, f"torch=={CPU.version}"], check=True)
    resolve = [find_uv_bin(), "pip", "compile", "--quiet", "-", f"-o{folder}/all.txt"]
    resolve.append(f"--python={sys.executable}")
    wanted = [*REQUIREMENTS, *pins, "renderers<0.5"]  # Yeto adds that bound.
    subprocess.run(resolve, input="\n".join(wanted), text=True, check=True)
    subprocess.run([*pip, "--no-deps", f"-r{folder}/all.txt"], check=True)


@pytest.mark.release(reason="downloads and installs PyTorch and verifiers")
@pytest.mark.timeout(3600)
def test_a_clean_host_installs_the_requirements_and_trains(rl, tmp_path):  # noqa: F811
    download_wheels(tmp_path / "wheels")
    yeto, index = rl.lab, {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(tmp_path / "wheels")}
    index["PIP_COMPILE"] = "0"  # It would take most of the time.
    yeto.env |= index | {"PYTHONPATH": ""}
    yeto.add_host("box1", PATH=f"{sys.base_prefix}/bin:/usr/bin:/bin", YETO_PYTHON="", **index)
    (tmp_path / "task.py").write_text(TASK)
    (tmp_path / "reward.py").write_text(REWARD)
    (tmp_path / "needs.txt").write_text("\n".join(REQUIREMENTS))
    rows = ({"prompt": f"{n}?", "task_data": json.dumps({"prompt": f"{n}?"})} for n in range(16))
    (tmp_path / "tasks.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))

    def prepare(*flags):
        command = [
            yeto.program, "rl-ssh", "prepare", "--name=far", "--hosts=1xcpu@box1", "--output=out",
            f"--model={yeto.model}", "--data=tasks.jsonl", "--reward-function=reward:judge",
            "--rollout-batch-size=2", "--rollout-max-response-len=6", "--total-steps=2",
            "--rollout-max-prompt-len=64", *flags,
        ]  # fmt: skip
        return subprocess.run(command, env=yeto.env, cwd=tmp_path, capture_output=True, text=True)

    def own_packages():
        return sorted(tmp_path.glob("box1/.yeto/envs/*/lib/*/site-packages/*.dist-info"))

    done = prepare()  # This machine has openai, and the host does not.
    assert done.returncode == 1 and "your code imports openai" in done.stdout + done.stderr
    before = own_packages()
    done = prepare("--requirements=needs.txt", "--rl-env=task:Greetings")
    assert done.returncode == 0, done.stdout + done.stderr
    assert yeto("rl-ssh", "start", "far").returncode == 0
    run = RlRun(yeto, "far", tmp_path / "out")
    run.expect_end("SUCCEEDED")
    assert [10 < line["rl"]["reward"] < 11 for line in run.rounds()] == [True, True]
    assert own_packages() == before != []
