# SPDX-License-Identifier: Apache-2.0
"""SFT and then RL teach examples/rl/arithmetic, whose episodes have over 100 generated tokens.
Transformers scores the delivered policy."""

import json
import runpy

import pytest
from shared.rl.rl_runs import EXAMPLE, RlRun, lab  # noqa: F401
from shared.runs.cli_fakes import until

pytestmark = pytest.mark.release(reason="trains a model from scratch, for minutes")
TASK = EXAMPLE / "arithmetic"
TOOL_FLAGS = (f"--rl-env={TASK}/grading.py:Calculator", "--lr=0.001", "--total-steps=30")


def train(lab, name, *flags):  # noqa: F811
    run = RlRun(lab, name, lab.folder / f"out-{name}")
    own = f"--config={TASK}/{name}.yaml", f"--name={name}", f"--output={run.output}"
    done = lab("launch", *own, *flags)
    assert done.returncode == 0, done.stdout + done.stderr
    until(lambda: run.json("state.json").get("exit") is not None, "the end", limit_s=1800)
    run.expect_end("SUCCEEDED")
    return run


@pytest.mark.parametrize("tools", [False, True], ids=["text", "tools"])
def test_the_delivered_policy_is_right_more_often(lab, tools):  # noqa: F811
    lab.use_torch()
    task = runpy.run_path(str(TASK / "task.py"))
    task["make"](lab.folder, tools=tools)
    taught = train(lab, "sft", "--model=./untrained", "--data=sft.jsonl").output
    run = train(
        lab, "rl", f"--model={taught}", "--data=prompts.jsonl", "--val-data=heldout.jsonl",
        f"--reward-function={TASK}/grading.py:correct", *(TOOL_FLAGS if tools else ()),
    )  # fmt: skip
    before, after = task["scores"](lab.folder, taught, [run.output])
    print(f"held-out accuracy: {before:.3f} -> {after:.3f}")
    # Rounding decides which model SFT finds, and on some CPUs the text variant gains only 0.15.
    assert 0.25 < before < 0.45 and after > before + (0.2 if tools else 0.1)
    for line in run.rounds():
        assert line["rl"]["response_len"] >= 100
        assert line["rl"]["dropped"] == 0 and line["rl"]["forked"] < 0.1
    # The run's own scores come from 200 samples, with a standard error of up to 0.035.
    summary = json.loads((run.output / "summary.json").read_text())
    reported = summary["heldout_reward_before"], summary["heldout_reward_after"]
    assert reported == pytest.approx((before, after), abs=0.12)
