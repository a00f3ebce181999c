# SPDX-License-Identifier: Apache-2.0
"""SmolLM2-135M learns the sums task. Transformers scores it."""

import runpy

import pytest
from shared.paths import ROOT
from shared.rl.rl_runs import DECOUPLED, EXAMPLE, lab, rl  # noqa: F401

ROUNDS = 12
# Runs end near 0.9. The seeds of bench/rl/trainers.py have a standard deviation of 0.05.
LEARNED = 0.75


@pytest.mark.release(reason="trains a real model for minutes")
def test_the_score_rises_although_engine_and_trainer_are_killed(rl):  # noqa: F811
    model = runpy.run_path(str(ROOT / "scripts" / "demo_model.py"))["fetch"]()
    run = rl.start(
        "sums", "--model", model, "--data", EXAMPLE / "sums.jsonl", "--total-steps", ROUNDS,
        "--reward-function", f"{EXAMPLE / 'rewards.py'}:score", *DECOUPLED, "--rl-cut-every", "2",
        "--rollout-max-response-len", "3", "--rollout-max-prompt-len", "32", "--lr", "3e-4",
    )  # fmt: skip
    run.await_round(1)
    run.kill("--host=127.0.0.1")
    run.await_round(5)
    run.kill("yeto.learner")
    run.expect_end("SUCCEEDED")
    before, after = runpy.run_path(str(EXAMPLE / "sums_score.py"))["scores"](model, [run.output])
    print(f"held-out score: {before:.3f} -> {after:.3f}")
    assert 0.5 < before < 0.7 and after >= LEARNED
    assert run.events("resume") and "restarting after a failure" in run.logs()
    assert run.ledger()["trained"] == 4 * ROUNDS
