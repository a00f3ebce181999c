# SPDX-License-Identifier: Apache-2.0
"""RL teaches a small policy to use Python, as examples/rl/arithmetic/README.md describes.
Transformers scores the delivered policy."""

import runpy

import pytest
from shared.rl.rl_runs import EXAMPLE, RlRun, lab  # noqa: F401
from shared.runs.cli_fakes import until

TASK = EXAMPLE / "arithmetic"


@pytest.mark.slow(reason="trains a model from scratch")
def test_the_delivered_policy_uses_python_more_often(lab, monkeypatch):  # noqa: F811
    def train(name, *flags):
        run = RlRun(lab, name, lab.folder / f"out-{name}")
        done = lab("launch", f"--name={name}", f"--output={run.output}", *flags)
        assert done.returncode == 0, done.stdout + done.stderr
        until(lambda: run.json("state.json").get("exit") is not None, "the end", limit_s=600)
        run.expect_end("SUCCEEDED")
        return run.output

    lab.use_torch()
    monkeypatch.syspath_prepend(TASK)
    runpy.run_path(str(TASK / "python_task.py"))["make"](lab.folder)
    sft = f"--config={TASK}/sft.yaml", "--seq-len=64", "--model=./untrained", "--data=sft.jsonl"
    taught = train("sft", *sft)
    policy = train(
        "rl", f"--config={TASK}/python_rl.yaml", f"--model={taught}", "--data=prompts.jsonl",
        f"--rl-env={TASK}/python_tool.py:Python", f"--reward-function={TASK}/grading.py:correct",
    )  # fmt: skip
    before, after = runpy.run_path(str(TASK / "task.py"))["scores"](lab.folder, taught, [policy])
    assert 0.15 < before < 0.4 and after > before + 0.25
