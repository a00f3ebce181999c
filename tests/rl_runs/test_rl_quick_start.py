# SPDX-License-Identifier: Apache-2.0
"""The RL quick start on CPUs: a real model and engine, and responses of the default length."""

import json
import random
import runpy

import pytest
from safetensors.torch import load_file
from shared.paths import ROOT
from shared.rl.rl_runs import RlRun, engine_flags, lab, rl  # noqa: F401

# A small model is rarely right, so a cost per character makes the rewards of a group differ.
REWARDS = """
import re

def score(sample):
    numbers = re.findall(r"\\d+", sample.response)
    return (numbers[-1:] == [sample.columns["answer"]]) - len(sample.response) / 4000
"""


def word_problem(draw):
    name, things = draw.choice(["Ada", "Omar", "Mei"]), draw.choice(["pears", "stamps", "coins"])
    first, more = draw.randint(2, 9), draw.randint(2, 9)
    text = f"{name} has {first} {things} and buys {more} more. How many {things} does {name} have?"
    return {"prompt": [{"role": "user", "content": text}], "answer": str(first + more)}


@pytest.mark.release(reason="two islands generate and train with a real model for many minutes")
def test_two_islands_train_on_word_problems(rl, monkeypatch):  # noqa: F811
    monkeypatch.setattr("shared.runs.islands.LIMIT_S", 3600)
    model = runpy.run_path(str(ROOT / "scripts" / "demo_model.py"))["fetch"]()
    folder, draw = rl.lab.folder, random.Random(0)
    (folder / "project").mkdir()
    (folder / "project" / "rewards.py").write_text(REWARDS)
    rows = (json.dumps(word_problem(draw)) + "\n" for _ in range(64))
    (folder / "problems.jsonl").write_text("".join(rows))
    done = rl.lab(
        "launch", "--training-mode", "rl", "--name", "quick", "--output", "adapter",
        "--gpu", "local:1xcpu,local:1xcpu", "--model", str(model), "--data", "problems.jsonl",
        "--reward-function", "project.rewards:score", "--rollout-batch-size", "1",
        "--n-samples-per-prompt", "4", "--total-steps", "3", "--lr", "3e-4", *engine_flags("vllm"),
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    run = RlRun(rl.lab, "quick", folder / "adapter")
    run.expect_end("SUCCEEDED")
    for island in (0, 1):
        rounds = run.rounds(island)
        assert [line["step"] for line in rounds] == [1, 2, 3]
        assert max(line["rl"]["mismatch"] or 0 for line in rounds) < 1e-3
        assert max(line["rl"]["response_len"] for line in rounds) > 30
        assert not run.events("resume", island)
    assert run.digest(0) == run.digest(1) and "restarting after" not in run.logs()
    adapter = load_file(run.output / "adapter_model.safetensors")
    assert all(tensor.any() for tensor in adapter.values())
    assert run.islands("verify", str(run.output)).returncode == 0
    run.until(lambda: not run.processes(), "the end of all processes")
