# SPDX-License-Identifier: Apache-2.0
"""`yeto launch --training-mode rl` with the real check."""

import json

import pytest
from shared.rl.rl_runs import DECOUPLED, rl  # noqa: F401
from shared.rl.s3_store import use_s3
from shared.runs.cli_fakes import write_program
from shared.runs.lab import lab  # noqa: F401


def launch(rl, *flags):  # noqa: F811
    line = ["launch", "--training-mode=rl", "--gpu=local:1xcpu", f"--model={rl.lab.model}"]
    return rl.lab(*line, "--data=prompts.jsonl", "--rollout-max-response-len=6", *flags)


def test_a_reward_that_cannot_be_imported_starts_nothing(rl):  # noqa: F811
    done = launch(rl, "--reward-function=rewards:scor", *DECOUPLED)
    assert done.returncode == 65 and "it defines: low_ids" in done.stderr, done.stderr
    assert not (rl.lab.home / "runs").exists()


@pytest.mark.slow(reason="each check imports PyTorch, and a store that is away is tried again")
def test_a_dry_run_prints_the_plan_unless_the_store_is_unreachable(rl):  # noqa: F811
    flags = ("--reward-function=rewards:low_ids", "--total-steps=3", *DECOUPLED, "--dry-run")
    done = launch(rl, *flags)
    assert done.returncode == 0, done.stderr
    plan = json.loads(done.stdout)
    assert [island["role"] for island in plan["rl"]["islands"]] == ["trainer", "rollout"]
    assert all(island["memory_gb_per_device"] > 0 for island in plan["rl"]["islands"])
    assert plan["rl"]["usd_per_h"] == 0 and plan["check"]["rl"]["rounds"] == 3
    topics = {line.partition(":")[0] for line in plan["rl"]["plan"]}
    assert {"placement", "algorithm", "reward", "engine", "engine command"} <= topics
    use_s3(rl.lab)
    done = launch(rl, *flags, "--rl-store=s3://runs/rl")
    assert "error[E_UNREACHABLE]: --rl-store: cannot write there" in done.stderr, done.stderr


@pytest.mark.slow(reason="starts a trainer, and a rollout island several times")
def test_a_run_fails_with_the_error_of_its_only_rollout_island(rl):  # noqa: F811
    broken = write_program(rl.lab.folder / "python", "#!/bin/sh\necho no engine here; exit 1\n")
    run = rl.tiny("broken", 3, *DECOUPLED, "--rollout-python", broken)
    run.wait_for_end()
    end = run.json("state.json")
    assert end["state"] == "FAILED" and end["error"].startswith("no rollout island is left")
    assert "no engine here" in rl.lab("status", "broken").stdout
    assert not run.processes("yeto.learner")
