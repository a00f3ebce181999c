# SPDX-License-Identifier: Apache-2.0
"""RL runs of real processes through `yeto launch`, in a network namespace of their own."""

import json
import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from shared.models.chat_fixtures import make_model
from shared.paths import ROOT
from shared.runs.backend import NUMPY_RL
from shared.runs.islands import RunOf
from shared.runs.lab import kill_all, lab, processes_with  # noqa: F401
from yeto.report.records import read_metrics

EXAMPLE = ROOT / "examples" / "rl"
HIGH_LR = "--lr=0.005"  # For tests in which a few rounds must change the policy clearly.
DECOUPLED = ("--rl-rollout-fleet", "local:1xcpu")
# The log shows which groups were ever finished.
REWARDS = """
import json, os, time

def low_ids(prompts, completion_ids, log, **_):
    with open(log[0], "a") as file:
        file.write(json.dumps(prompts[0]) + "\\n")
    return [sum(token < 160 for token in ids) / len(ids) for ids in completion_ids]

def held(prompts, completion_ids, log, **_):
    while os.path.exists(log[0] + ".hold") and len(open(log[0]).readlines()) >= 40:
        time.sleep(0.05)
    return low_ids(prompts, completion_ids, log)

def unhurried(prompts, completion_ids, log, **_):
    time.sleep(0.2)
    return low_ids(prompts, completion_ids, log)

def never(sample):
    return 0.0

def always(sample):
    return 1.0

def broken(sample):
    raise RuntimeError("the judge is away")
"""


def engine_flags(name):
    from shared.engine_envs import engine_python

    return (
        "--rollout-engine",
        name,
        *(() if name == "hf" else ("--rollout-python", engine_python(name))),
    )


def backend_flags(name):
    from shared.engine_envs import engine_python

    python = () if name == "native" else ("--rl-trainer-python", engine_python(name))
    return ("--rl-backend", name, *python)


class RlRun(RunOf):
    seen = frozenset()

    def lines(self, island=0):
        return read_metrics(self.folder / "islands" / str(island) / "metrics.jsonl")

    def rounds(self, island=0):
        return [line for line in self.lines(island) if "rl" in line]

    def events(self, name, island=0):
        return [line for line in self.lines(island) if line.get("event") == name]

    def await_round(self, number):
        self.until_trained(
            lambda: any(line["step"] >= number for line in self.rounds()), f"round {number}"
        )

    def ledger(self):
        done = self.islands("rl", "ledger", self.name, "-o", "json")
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)

    def logs(self):
        return self.islands("logs", self.name, "--stream", "all").stdout

    def processes(self, word=""):
        """Those of this run whose command line has this word, oldest first. Reward processes lack
        the run's variables, so they are found through their parents, and remembered."""
        found = []
        for pid in processes_with(f"YETO_HOME={self.islands.home}"):
            with suppress(psutil.NoSuchProcess):
                self.seen |= {psutil.Process(pid), *psutil.Process(pid).children(recursive=True)}
        for process in self.seen:
            with suppress(psutil.NoSuchProcess):
                command = " ".join(process.cmdline())  # That of a zombie is empty.
                if process.is_running() and command and word in command:
                    found.append((process.create_time(), process.pid))
        return [pid for _, pid in sorted(found)]

    def kill(self, word):
        os.kill(
            self.until(lambda: self.processes(word), f"a process with {word}")[0], signal.SIGKILL
        )

    def export(self, version):
        folder = self.output.with_name(f"{self.output.name}-v{version}")
        done = self.islands(
            "rl", "export", self.name, "--version", str(version), "--out", str(folder)
        )
        assert done.returncode == 0, done.stderr
        return folder


class RlLab:
    def __init__(self, lab, numpy=False):  # noqa: F811
        self.lab = lab
        if numpy:
            lab.env["PYTHONPATH"] = NUMPY_RL
            lab.backend = ()
        else:
            lab.use_torch()
        shape = dict(hidden_size=128, num_attention_heads=2, num_key_value_heads=1, head_dim=64)
        make_model(lab.model, intermediate_size=64, **shape)  # vLLM has no smaller kernels.
        self.scored = lab.folder / "scored.jsonl"
        (lab.folder / "rewards.py").write_text(REWARDS)
        for name, numbers in (("prompts", range(200)), ("held_out", range(200, 204))):
            rows = [{"prompt": f"Question {n}?", "log": str(self.scored)} for n in numbers]
            (lab.folder / f"{name}.jsonl").write_text("".join(json.dumps(r) + "\n" for r in rows))

    def start(self, name, *flags, group=(4, 8)):
        """`group`: the prompts of a round, and the responses to each."""
        output = self.lab.folder / f"out-{name}"
        done = self.lab(
            "launch", "--training-mode", "rl", "--name", name, "--output", str(output),
            f"--rollout-batch-size={group[0]}", f"--n-samples-per-prompt={group[1]}",
            "--controller-poll", "1",
            *(() if "--gpu" in flags else ("--gpu", "local:1xcpu")), *map(str, flags),
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return RlRun(self.lab, name, output)

    def tiny(self, name, rounds, *flags, reward="low_ids"):
        """A run of the tiny model, with four prompts per round."""
        return self.start(
            name, "--model", self.lab.model, "--data", "prompts.jsonl", "--total-steps", rounds,
            "--reward-function", f"rewards:{reward}", "--rollout-max-response-len", "6",
            "--rollout-max-prompt-len", "32", *flags,
        )  # fmt: skip

    def scored_prompts(self):
        return [json.loads(line) for line in Path(self.scored).read_text().splitlines()]


@pytest.fixture
def rl(lab):  # noqa: F811
    return RlLab(lab)


@pytest.fixture
def numpy_rl(lab):  # noqa: F811
    """As `rl`, but no process imports PyTorch, also on the hosts that are added later."""
    return RlLab(lab, numpy=True)


def destroy(lab, host):  # noqa: F811
    kill_all(f"YETO_NODE={lab.nodes(host)}")
    shutil.rmtree(lab.nodes(host), ignore_errors=True)
