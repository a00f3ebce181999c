# SPDX-License-Identifier: Apache-2.0
"""Several trainer islands through `yeto launch`: placements, faults, stopping and resuming."""

import json
import os
import signal

import pytest
import torch
from safetensors.torch import load_file
from shared.rl.rl_runs import lab  # noqa: F401
from shared.rl.rl_runs import numpy_rl as rl  # noqa: F401

ENDLESS = 100_000
TWO = ("--gpu", "2*local:1xcpu")
STRICT = ("--rl-sync-mode", "strict", "--rl-keep-releases", "1000")
pytestmark = pytest.mark.slow(
    reason="several trainers and engines; test_rl_islands.py has quick cases"
)


def weights(folder):
    return load_file(next(folder.glob("*model.safetensors")))


def advance(run, island, rounds=3):
    done = len(run.rounds(island))
    run.until(lambda: len(run.rounds(island)) >= done + rounds, f"rounds of island {island}")


def stop(run):
    assert run.islands("stop-run", run.name).returncode == 0
    run.expect_end("STOPPED")


def release_keys(run, island):
    done = run.islands("rl", "releases", run.name, "--island", str(island), "-o", "json")
    return {one["version"]: one["key"] for one in json.loads(done.stdout)["releases"]}


def expect_same_releases(run, at_least):
    """A key has the digest of the release's files."""
    first, second = release_keys(run, 0), release_keys(run, 1)
    both = first.keys() & second.keys()
    assert len(both) >= at_least and max(first) == max(second)
    assert {v: first[v] for v in both} == {v: second[v] for v in both}


def test_strict_islands_keep_one_policy_through_kills_a_stop_and_a_resume(rl):  # noqa: F811
    flags = (*TWO, *STRICT, "--rl-cut-every", "4", "--lr", "1e-4", "--rl-mini-batches", "2")
    run = rl.tiny("strict", ENDLESS, *flags, "--val-data", "held_out.jsonl")
    advance(run, 1, 6)
    os.kill(run.island(1)["pid"], signal.SIGKILL)
    waiting = lambda: run.status()["rl"]["trainers"][0]["waiting_for"]  # noqa: E731
    run.until(lambda: waiting() == "the other trainer islands", "the wait")
    run.until(lambda: run.events("resume", 1), "the restart")
    advance(run, 1)
    run.kill("syncer --")
    advance(run, 1)
    stop(run)
    total = run.status()["rl"]["round"] + 3
    done = rl.lab("launch", "--resume-run", "strict", "--total-steps", str(total))
    assert done.returncode == 0, done.stderr
    run.await_round(total)
    run.expect_end("SUCCEEDED")
    expect_same_releases(run, total - 2)
    assert [one["trained"] for one in run.ledger()["islands"].values()] == [4 * total] * 2
    merged = run.output.with_name("merged")
    assert rl.lab("export", "strict", "--out", str(merged)).returncode == 0
    torch.testing.assert_close(weights(merged), weights(run.output), atol=0, rtol=0)


def test_stop_run_delivers_when_a_strict_island_has_just_died(rl):  # noqa: F811
    run = rl.tiny("short", ENDLESS, *TWO, *STRICT, "--lr", "1e-4")
    advance(run, 1)
    os.kill(run.island(1)["pid"], signal.SIGKILL)
    stop(run)
    assert rl.lab("verify", str(run.output)).returncode == 0
    assert all(tensor.any() for tensor in weights(run.output).values()), "it is trained"


def test_rollout_islands_move_to_the_trainer_that_is_left(rl):  # noqa: F811
    flags = (*TWO, "--rl-rollout-fleet", "2*local:1xcpu", "--val-data", "held_out.jsonl")
    flags += ("--lr", "1e-5", "--no-island-relaunch", "--reward-workers", "1")
    run = rl.tiny("move", ENDLESS, *flags, reward="unhurried")
    advance(run, 0)
    advance(run, 1)
    os.kill(run.island(0)["pid"], signal.SIGKILL)

    def serving():
        return {w["name"] for w in run.status()["rl"]["trainers"][1]["workers"] if w["version"]}

    run.until(lambda: serving() == {"island-2", "island-3"}, "the move")
    advance(run, 1)
    stop(run)
    manifest = json.loads((run.output / "yeto_manifest.json").read_text())
    after = run.events("rl_eval", 1)[-1]
    assert (after["when"], after["reward"]) == ("after", manifest["rl"]["heldout_reward"])
    assert "trainer island 1" in rl.lab("status", "move").stdout
    run.until(lambda: not run.processes(), "the end of all processes")


def test_a_machine_joins_a_run_of_partitioned_islands_late(rl):  # noqa: F811
    flags = ("--gpu", "local:2xcpu", "--rl-rollout-gpus", "1", "--external-learners", "1")
    run = rl.tiny("open", ENDLESS, *flags, "--syncer-public-addr", "10.7.0.1:4000", "--lr", "1e-5")
    advance(run, 0)
    ticket = rl.lab("join", "open", "--issue").stdout.strip()
    workdir = f"--workdir={rl.lab.folder}/guest"
    rl.lab.spawn("hub", rl.lab.native, "join", ticket, "--gpu", "2xcpu", workdir)
    run.until(lambda: any(one["responded"] == [0, 1] for one in run.tape("round")), "its push")
    run.until(lambda: run.status()["rl"]["trainers"][1]["round"], "its status")
    stop(run)
    assert run.status()["rl"]["trainers"][1]["rounds"] == ENDLESS
    summary = json.loads((run.output / "summary.json").read_text())
    assert [one["id"] for one in summary["trainers"]] == [0, 1]


def trained_groups(run):
    return [one["trained"] for one in run.ledger()["islands"].values()]


def test_a_trainer_that_has_not_joined_when_the_other_finishes_trains_the_rest(rl):  # noqa: F811
    run = rl.tiny("late", 20, *TWO, "--lr", "1e-4", "--start-timeout", "20", reward="unhurried")
    os.kill(run.until(lambda: run.island(1)["pid"], "its start"), signal.SIGSTOP)
    run.await_round(20)
    run.expect_end("SUCCEEDED")
    assert "training its remaining rounds" in (run.folder / "journal.jsonl").read_text()
    assert sum(trained_groups(run)) >= 160
    assert run.status()["progress"] == 1
    assert any(one["term"] == 2 and 1 in one["responded"] for one in run.tape("round"))


@pytest.mark.parametrize("how", ["killed", "removed"])
def test_the_other_trainer_takes_over_the_rounds_of_a_lost_one(rl, how):  # noqa: F811
    flags = (*TWO, "--lr", "1e-4", "--rl-prompt-sampling=uniform")
    flags += () if how == "removed" else ("--no-island-relaunch",)
    run = rl.tiny("lost", 20, *flags, reward="unhurried")
    advance(run, 1)
    if how == "removed":
        assert rl.lab("down", "lost", "--only", "1").returncode == 0
    else:
        os.kill(run.island(1)["pid"], signal.SIGKILL)
    run.expect_end("SUCCEEDED")
    assert "to 20 of island 1" in run.logs() and len(run.rounds(0)) > 20
    assert len(set(rl.scored.read_text().splitlines())) == 160
    assert run.status()["progress"] == 1


def test_a_trainer_that_is_lost_at_its_start_fails_the_run_and_a_resume_trains_it(rl):  # noqa: F811
    flags = (*TWO, "--lr", "1e-4", "--start-timeout", "20", "--no-island-relaunch")
    run = rl.tiny("lost", 20, *flags, reward="unhurried")
    os.kill(run.until(lambda: run.island(1)["pid"], "its start"), signal.SIGKILL)
    end = run.wait_for_end()
    assert (end["state"], end["exit"]) == ("FAILED", 7)
    status = run.status()
    assert status["progress"] == 0.5 and status["global_step"] < 20
    words = "island 1 trained 0 of 20 rounds"
    assert words in rl.lab("status", "lost").stdout
    assert words in (run.output / "summary.json").read_text()

    resumed = rl.lab("launch", "--resume-run", "lost")
    assert resumed.returncode == 0, resumed.stderr
    run.expect_end("SUCCEEDED")
    assert sum(trained_groups(run)) >= 160
    assert words not in (run.output / "summary.json").read_text()


def test_a_machine_that_never_joins_is_reported_but_fails_nothing(rl):  # noqa: F811
    flags = ("--external-learners", "1", "--syncer-public-addr", "10.7.0.1:4000")
    run = rl.tiny("open", 3, *flags)
    run.expect_end("SUCCEEDED")
    assert run.status()["progress"] == 0.5
    assert "island 1 trained 0 of 3 rounds" in (run.output / "summary.json").read_text()
