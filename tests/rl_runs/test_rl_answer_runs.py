# SPDX-License-Identifier: Apache-2.0
"""Whole commands with a policy that reasons in Gemma 4's format, and then writes a program."""

import json

import pytest
from shared import engine_envs
from shared.rl import known_policy
from shared.rl.known_policy import CHATML, END
from shared.rl.rl_runs import lab, rl  # noqa: F401

RIGHT = "def add(a, b): return a + b"
LOOPS = "while True: pass"


@pytest.fixture
def folder(rl):  # noqa: F811
    """The reasoning always has a right program. The answer loops in 40 % of the replies."""
    thought = f"thought\n```python\n{RIGHT}\n```\n"
    table = {
        "": {"<|channel>": 1},
        "<|channel>": {thought: 1},
        thought: {"<channel|>": 1},
        "<channel|>": {RIGHT: 0.6, LOOPS: 0.4},
        RIGHT: {END: 1},
        LOOPS: {END: 1},
    }
    template = CHATML.replace("m.content", "m.content.split('<channel|>')[-1]")
    known_policy.make(rl.lab.folder / "toy", table, ["<|channel>", "<channel|>"], template)
    columns = {"tests": "assert add(1, 2) == 3", "answer": RIGHT}
    known_policy.rows(rl.lab.folder / "tasks.jsonl", 4, lambda _: columns)
    return rl.lab.folder


@pytest.mark.slow(reason="a whole run, in which programs loop")
def test_a_looping_program_is_trained_with_reward_zero(rl, folder):  # noqa: F811
    flags = "--model=./toy --data=tasks.jsonl --reward-function=code:0.3 --total-steps=1"
    flags += " --allow-bad-references"  # The toy's prompts cannot name the function.
    run = rl.start(
        "code", *flags.split(), "--rollout-max-response-len=8", "--rl-keep-samples", "--wait"
    )
    done = rl.lab("rl", "samples", run.name, "--limit=999", "-o", "json")
    assert done.returncode == 0, done.stderr
    samples = json.loads(done.stdout)["samples"]
    outcomes = {(LOOPS in one["response"], one["reward"], one["error"]) for one in samples}
    assert len(samples) >= 32 and outcomes == {(True, 0, None), (False, 1, None)}
    assert all(one["components"]["code/timed_out"] == 1 - one["reward"] for one in samples)


@pytest.mark.slow(reason="installs lm-eval")
def test_eval_compares_only_the_answer(rl, folder):  # noqa: F811
    def metric(name, *flags):
        done = rl.lab("eval", "./toy", "--max-new-tokens=8", "--json", *flags)
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)["metrics"][name]["result"]["value"]

    assert metric("exact_match", "--data=tasks.jsonl") == 1
    task = {
        "task": "add",
        "dataset_path": "json",
        "dataset_kwargs": {"data_files": {"test": str(folder / "tasks.jsonl")}},
        "test_split": "test",
        "output_type": "generate_until",
        "doc_to_text": "tests",
        "doc_to_target": "answer",
    }
    (folder / "add.yaml").write_text(json.dumps(task))
    packages = [str(engine_envs.install(name)) for name in ("lm_eval", "datasets")]
    rl.lab.env |= {"PYTHONPATH": ":".join(packages), "HF_HOME": str(folder)}
    assert metric("add/exact_match", "--tasks=add.yaml", "--apply-chat-template") == 1
