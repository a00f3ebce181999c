# SPDX-License-Identifier: Apache-2.0
"""RL runs whose processes are killed or stopped, or whose store or rewards fail."""

import os
import re
import shutil
import signal
from collections import Counter
from contextlib import suppress

import pytest
import torch
from safetensors.torch import load_file
from shared.rl.rl_runs import DECOUPLED, HIGH_LR, RlRun, lab  # noqa: F401
from shared.rl.rl_runs import numpy_rl as rl  # noqa: F401

WITH_TORCH = pytest.mark.slow(reason="it imports PyTorch in every process, for its state in a cut")
ENDLESS = 100_000
TRAINER, ROLLOUT, ENGINE = "yeto.learner", "yeto.rl.rollout", "--host=127.0.0.1"
slow = pytest.mark.slow(reason="a whole run with another fault")


def weights(run):
    return load_file(run.output / "adapter_model.safetensors")


def advance(run, rounds=3):
    """Waits until the trainer, or its successor, has finished so many more rounds."""
    done = len(run.rounds())
    run.until(lambda: len(run.rounds()) >= done + rounds, f"{rounds} more rounds")


def stop(run):
    assert run.islands("stop-run", run.name).returncode == 0
    run.expect_end("STOPPED")
    return run.rounds()[-1]["step"]


@slow
def test_stop_run_while_the_trainer_restarts_delivers_what_it_had_trained(rl):  # noqa: F811
    run = rl.tiny("restarting", ENDLESS, "--lr", "1e-4", "--rl-cut-every", "1")
    run.await_round(4)
    run.kill(TRAINER)
    run.until(lambda: run.island(0)["restarts"] == 1, "the restart")
    stop(run)
    assert run.events("resume")[0]["from_step"] >= 2
    assert run.islands("export", run.name, "--out", "exported").returncode == 0
    exported = load_file(rl.lab.folder / "exported" / "adapter_model.safetensors")
    for name, tensor in weights(run).items():
        assert tensor.any() and abs(tensor - exported[name]).max() < 1e-6, name


def test_a_killed_trainer_trains_every_finished_group_once(rl):  # noqa: F811
    flags = (*DECOUPLED, "--rl-max-policy-age", "0", "--rl-cut-every", "7", HIGH_LR)
    rl.scored.touch()
    (hold := rl.scored.with_suffix(".jsonl.hold")).touch()  # The run waits after ten rounds.
    killed = rl.tiny("killed", 14, *flags, reward="held")
    killed.await_round(3)
    killed.kill("syncer --")
    killed.await_round(10)
    killed.kill(TRAINER)
    hold.unlink()
    killed.expect_end("SUCCEEDED")
    (resume,) = killed.events("resume")
    assert resume["from_step"] % 7 == 0 and resume["lost_steps"] is not None
    assert killed.ledger()["trained"] == killed.ledger()["received"] == 56
    # No group was generated again, and the weights are those of a run without a kill.
    assert set(Counter(rl.scored_prompts()).values()) == {1}
    whole = rl.tiny("whole", 14, *flags)
    whole.expect_end("SUCCEEDED")
    torch.testing.assert_close(weights(killed), weights(whole), atol=1e-3, rtol=0)


@slow
def test_a_run_outlives_the_death_of_each_of_its_processes(rl):  # noqa: F811
    run = rl.tiny(
        "storm", ENDLESS, "--rl-rollout-fleet", "2*local:1xcpu", "--rl-cut-every", "2",
        "--rl-keep-samples",
    )  # fmt: skip
    advance(run)
    for word in (ENGINE, ROLLOUT, "yeto.rl.rewards", "syncer --", TRAINER):
        run.kill(word)
        advance(run, 6)
    run.until(lambda: [w["alive"] for w in run.status()["rl"]["workers"]] == [True] * 2, "both")
    rounds = stop(run)
    assert run.ledger()["trained"] == 4 * rounds
    run.until(lambda: not run.processes(), "the end of all processes")


@WITH_TORCH
def test_a_stopped_run_resumes_with_the_same_weights_as_a_whole_one(rl):  # noqa: F811
    rl.lab.use_torch()
    flags = ("--lr", "1e-3", "--rl-max-policy-age", "0")
    run = rl.tiny("parts", ENDLESS, *flags)
    advance(run)
    total = stop(run) + 3
    done = rl.lab("launch", "--resume-run", "parts", "--total-steps", str(total))
    assert done.returncode == 0, done.stderr
    run.await_round(total)
    run.expect_end("SUCCEEDED")
    assert [line["step"] for line in run.rounds()] == list(range(1, total + 1))
    assert run.ledger()["trained"] == 4 * total
    whole = rl.tiny("whole", total, *flags)
    whole.expect_end("SUCCEEDED")
    torch.testing.assert_close(weights(run), weights(whole), atol=1e-4, rtol=0)


@slow
def test_a_trainer_that_lost_its_disk_resumes_from_the_checkpoint_store(rl):  # noqa: F811
    stores = (
        "--rl-store",
        rl.lab.folder / "store",
        "--rl-checkpoint-store",
        f"file://{rl.lab.folder}/cuts",
    )
    run = rl.tiny("disk", ENDLESS, *DECOUPLED, *stores, "--rl-cut-every", "2")
    run.until(lambda: "snapshot step-" in run.logs(), "a copied cut")
    (trainer,) = run.processes(TRAINER)
    os.kill(trainer, signal.SIGSTOP)
    shutil.rmtree(run.folder / "islands" / "0" / "snapshots")
    os.kill(trainer, signal.SIGKILL)
    (resume,) = run.until(lambda: run.events("resume"), "the restart")
    advance(run)
    assert resume["from_step"] >= 2 and "lost_steps" not in resume  # That number is unknown.
    assert run.ledger()["trained"] <= 4 * stop(run) == run.ledger()["trained"]


@slow
def test_a_trained_run_without_a_cut_is_not_started_again_from_round_zero(rl):  # noqa: F811
    one_group = ("--rollout-concurrency", "8", "--rl-stale-groups", "drop")
    run = rl.tiny("uncut", 2, *one_group)
    run.expect_end("SUCCEEDED")
    assert run.ledger()["trained"] == 8
    shutil.rmtree(run.folder / "islands" / "0" / "snapshots")
    done = rl.lab("launch", "--resume-run", "uncut", "--total-steps", "4")
    assert done.returncode == 0, done.stderr
    run.until(lambda: run.status()["state"] == "FAILED", "the refusal")
    assert "no snapshot to continue from" in run.logs() and len(run.rounds()) == 2


@slow
def test_a_damaged_release_is_refused_by_name_and_published_again(rl):  # noqa: F811
    run = rl.tiny("damage", ENDLESS, *DECOUPLED, "--rl-max-policy-age", "0")
    advance(run)
    damaged = set()

    def damage_new_releases():
        for file in set((run.folder / "rl" / "trainer-0" / "releases").glob("*.data")) - damaged:
            damaged.add(file)
            with suppress(FileNotFoundError), file.open("r+b") as content:
                content.write(b"damage")
        return "is not served" in run.logs()

    run.kill(ROLLOUT)  # Its successor has to download the newest release.
    run.until(damage_new_releases, "a refusal")
    advance(run)
    stop(run)
    assert re.search(r"refused release v\d+-\w+; publishing it again", run.logs())


@slow
def test_everybody_waits_while_the_store_is_away_and_says_so(rl):  # noqa: F811
    store = rl.lab.folder / "store"
    run = rl.tiny("outage", ENDLESS, *DECOUPLED, "--rl-store", store)
    advance(run)
    store.rename(store.with_name("away"))
    store.write_text("not a folder")
    run.until(lambda: "store" in (run.status()["rl"]["waiting_for"] or ""), "the reason")
    store.unlink()
    store.with_name("away").rename(store)
    advance(run)
    rounds = stop(run)
    ledger = run.ledger()
    assert (ledger["trained"], ledger["duplicate"], ledger["invalid"]) == (4 * rounds, 0, 0)


@slow
def test_a_run_stops_while_it_waits_for_a_frozen_rollout_island(rl):  # noqa: F811
    run = rl.tiny("frozen", ENDLESS, *DECOUPLED, "--val-data", "held_out.jsonl")
    advance(run)
    (rollout,) = run.processes(ROLLOUT)
    os.kill(rollout, signal.SIGSTOP)
    run.until(lambda: run.status()["rl"]["waiting_for"], "the wait")
    assert rl.lab("stop-run", "frozen").returncode == 0
    run.until(lambda: (run.folder / "islands" / "0" / "adapter").exists(), "the adapter")
    os.kill(rollout, signal.SIGCONT)
    run.expect_end("STOPPED")


@slow
def test_down_leaves_no_engine_or_reward_process(rl):  # noqa: F811
    run = rl.tiny("down", ENDLESS)
    advance(run)
    assert run.processes(ENGINE) and rl.lab("down", "down").returncode == 0
    run.until(lambda: not run.processes(), "the end of all processes")


@slow
@pytest.mark.parametrize(
    ("reward", "flags", "state", "said"),
    [
        ("broken", (), "FAILED", "the judge is away"),
        ("never", (), "FAILED", "nothing can be learned"),
        ("never", ("--rl-algorithm", "dapo"), "FAILED", "nothing can be learned"),
        ("always", (), "FAILED", "nothing was learned"),
    ],
)
def test_rewards_that_teach_nothing_end_the_run_with_the_reason(rl, reward, flags, state, said):  # noqa: F811
    run: RlRun = rl.tiny("flat", ENDLESS, "--rl-no-variance-rounds", "3", *flags, reward=reward)
    assert run.wait_for_end()["state"] == state
    assert said in run.logs()
    assert all("grad_norm" not in line for line in run.rounds())


@WITH_TORCH
def test_two_ranks_train_and_resume_after_a_kill(rl):  # noqa: F811
    flags = ("--shard", "fsdp", "--tuning", "full")
    rl.lab.use_torch()
    run = rl.tiny("ranks", ENDLESS, "--ranks", "2", *flags, "--rl-cut-every", "2", "--lr", "1e-4")
    advance(run, 5)
    os.kill(run.island(0)["pid"], signal.SIGKILL)
    run.until(lambda: run.events("resume"), "the restart")
    advance(run)
    rounds = stop(run)
    assert run.ledger()["trained"] == 4 * rounds
    gaps = [line["rl"]["mismatch"] for line in run.rounds()]
    assert max(gap for gap in gaps[1:] if gap is not None) < 1e-4
    assert rl.lab("verify", str(run.output)).returncode == 0
