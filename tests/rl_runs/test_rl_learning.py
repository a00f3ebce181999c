# SPDX-License-Identifier: Apache-2.0
"""SmolLM2-135M learns the sums task with each engine and backend. Transformers scores it."""

import runpy

import pytest
from shared.paths import ROOT
from shared.rl.rl_runs import DECOUPLED, EXAMPLE, backend_flags, engine_flags, lab, rl  # noqa: F401

pytestmark = pytest.mark.slow(reason="each trains a real model for minutes")
ROUNDS = 12
# Runs end near 0.9. The seeds of bench/rl/trainers.py have a standard deviation of 0.05.
LEARNED = 0.75


@pytest.fixture(scope="module")
def model():
    return runpy.run_path(str(ROOT / "scripts" / "demo_model.py"))["fetch"]()


def start(rl, model, *flags, reward="score"):  # noqa: F811
    return rl.start(
        "sums", "--model", model, "--data", EXAMPLE / "sums.jsonl", "--total-steps", ROUNDS,
        "--reward-function", f"{EXAMPLE / 'rewards.py'}:{reward}",
        "--rollout-max-response-len", "3", "--rollout-max-prompt-len", "32", "--lr", "3e-4", *flags,
    )  # fmt: skip


def scores(run, model):
    """Before training, and of the delivered policy."""
    run.expect_end("SUCCEEDED")
    found = list(runpy.run_path(str(EXAMPLE / "sums_score.py"))["scores"](model, [run.output]))
    print("held-out scores:", *(f"{score:.3f}" for score in found))
    assert 0.5 < found[0] < 0.7
    return found


@pytest.mark.parametrize(("backend", "engine"), [("miles", "sglang"), ("verl", "vllm")])
def test_a_framework_raises_the_score_although_it_is_killed(rl, model, backend, engine):  # noqa: F811
    flags = (*backend_flags(backend), *engine_flags(engine), "--rl-cut-every", "2")
    run = start(rl, model, *DECOUPLED, *flags)
    run.await_round(3)
    run.kill("yeto.learner")
    assert scores(run, model)[-1] >= LEARNED
    assert run.events("resume") and run.ledger()["trained"] == 4 * ROUNDS


def test_the_held_out_score_falls_with_the_inverted_reward(rl, model):  # noqa: F811
    before, after = scores(start(rl, model, reward="wrong_sum"), model)
    assert after < before - 0.3


def test_the_score_rises_although_engine_and_trainer_are_killed(rl, model):  # noqa: F811
    run = start(rl, model, *DECOUPLED, "--rl-cut-every", "2")
    run.await_round(1)
    run.kill("--host=127.0.0.1")
    run.await_round(5)
    run.kill("yeto.learner")
    assert scores(run, model)[-1] >= LEARNED
    assert run.events("resume") and "restarting after a failure" in run.logs()
    assert run.ledger()["trained"] == 4 * ROUNDS
