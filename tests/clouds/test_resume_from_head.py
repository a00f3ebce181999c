# SPDX-License-Identifier: Apache-2.0
"""Goal: a run that has ended on a head node is resumed on another head, or without one.

Method: hosts with a real sshd in network namespaces (lab.py), and the cloud of cloud_double.py.
"""

import json
import shutil
from pathlib import Path

import pytest
from shared.clouds.rented_fleet import cloud, machines, plan_quick_starts
from shared.runs.cli_fakes import write_program
from shared.runs.islands import RunOf
from shared.runs.lab import ENDLESS_ROUNDS, Lab, kill_all, lab
from shared.runs.resuming import move_inputs, stop, succeed, use_home

assert lab and cloud  # fixtures
slow = pytest.mark.slow(reason="starts a head and its islands two or three times")

ON_HEAD = ("ssh:1xcpu@box2", *ENDLESS_ROUNDS, "--syncer-region", "ssh:box1")


def resume(lab: Lab, run: RunOf, *flags: object) -> None:
    """Returns when the run has trained further, in the next term and from where it had ended."""
    before = run.json("status.json")
    said = succeed(lab, "launch", "--resume-run", run.name, *flags)
    assert f"after {before['global_step']} merges and {before['run_tokens']} tokens" in said
    run.until(lambda: (run.status()["global_step"] or 0) > before["global_step"] + 2, "new merges")
    assert run.json("status.json")["term"] == before["term"] + 1


def expect_one_history(run: RunOf) -> None:
    run.expect_honest_books()
    trained = [position[:2] for position in run.positions("complete")]
    assert len(trained) == len(set(trained)) > 0
    succeed(run.islands, "verify", run.output, "--deep")
    manifest = json.loads((run.output / "yeto_manifest.json").read_text())
    assert manifest["run"]["global_step"] == run.step()


@slow
def test_a_run_that_ended_on_a_head_is_resumed_on_this_machine(lab: Lab) -> None:
    lab.add_host("box1")
    lab.add_host("box2")
    run = lab.launch("far", *ON_HEAD, exchange="weights")
    run.wait_for_step(2)
    stop(run)
    assert lab.is_clean("box1", "box2")
    resume(lab, run, "--gpu", "local:1xcpu")
    assert run.island(0)["attempt"] == 1
    stop(run)
    expect_one_history(run)


@slow
def test_without_a_store_the_checkpoint_comes_here_and_goes_to_the_next_head(lab: Lab) -> None:
    lab.add_host("box1")
    lab.add_host("box2")
    run = lab.launch("far", *ON_HEAD, exchange="weights")
    run.wait_for_step(2)

    # The submitter has room for the result, but not for the checkpoint.
    kill_all(f"YETO_HOME={lab.home}\0")
    small, yeto = run.folder / "incoming/syncer", lab.program
    small.mkdir(parents=True, exist_ok=True)
    mount = f'mount -t tmpfs -o size=24k none {small} && exec {lab.native} "$@"'
    script = f"#!/bin/sh\nexec {' '.join(lab.enter('hub'))} unshare -m sh -c '{mount}' - \"$@\"\n"
    lab.program = str(write_program(lab.folder / "short-of-disk", script))
    succeed(lab, "stop-run", "far")
    said = run.until(lambda: "is kept" in (err := lab("status", "far").stderr) and err, "the end")
    assert "are free" in said and "--discard-artifact" in said
    assert lab("down", "far").returncode == 2 and not lab.is_clean("box1")
    succeed(lab, "verify", run.output, "--deep")
    lab.program = yeto
    run.expect_end("STOPPED")
    assert lab.is_clean("box1", "box2")

    resume(lab, run, "--syncer-region", "ssh:box2", "--gpu", "ssh:1xcpu@box1")
    stop(run)
    assert lab.is_clean("box1", "box2")
    resume(lab, run, "--gpu", "local:1xcpu")
    assert run.island(0)["attempt"] == 2
    stop(run)
    expect_one_history(run)


@slow
def test_another_machine_resumes_a_finished_run_from_the_store(lab: Lab) -> None:
    lab.add_host("box1")
    lab.add_host("box2")
    parent = lab.launch("parent", 1, "--local-steps", "2", exchange="weights")
    parent.expect_end("SUCCEEDED")
    store = ("--control-store", str(lab.folder / "store"))
    flags = (*store, "--total-steps", "8", "--branch-from", str(parent.output))
    first = lab.launch("far", *ON_HEAD, *flags, exchange="weights")
    kill_all(f"YETO_HOME={lab.home}\0")
    shutil.rmtree(parent.output)
    config = (lab.home / "ssh_config").read_text()
    use_home(lab, "desktop")

    def status() -> dict:
        return json.loads(succeed(lab, "status", "far", "--json", *store))

    first.until(lambda: status()["state"] == "SUCCEEDED", "the end")
    assert not lab.is_clean("box1"), "the head waits for its submitter"
    ended_at = status()["global_step"]
    assert f"global step {ended_at}" in succeed(lab, "export", "far", "--out", "from-the-store")
    shutil.rmtree(lab.home / "runs")
    (lab.home / "ssh_config").write_text(config)
    model, rows, heldout = move_inputs(lab, "model", "rows.jsonl", "heldout.jsonl")
    line = ("launch", "--resume-run", "far", *store, "--total-steps", "20", "--output", "second")
    said = succeed(lab, *line, "--model", model, "--data", rows, "--val-data", heldout)
    assert f"after {ended_at} merges" in said
    run = RunOf(lab, "far", lab.folder / "second")
    run.expect_end("SUCCEEDED")
    assert run.step() >= 20 and lab.is_clean("box1", "box2")
    assert not any((run.folder / "syncer").iterdir()), "the checkpoint stays in the store"
    expect_one_history(run)
    assert json.loads((run.output / "yeto_manifest.json").read_text())["parent"]["mode"] == "branch"

    # The first machine comes back with a folder that is out of date.
    use_home(lab, "home")
    late = lab("launch", "--resume-run", "far", "--total-steps", "30")
    assert "has continued elsewhere" in late.stderr
    shutil.rmtree(lab.home / "runs")
    line = ("launch", "--resume-run", "far", *store, "--total-steps", "30", "--output", "third")
    succeed(lab, *line, "--gpu", "local:1xcpu")
    run = RunOf(lab, "far", lab.folder / "third")
    run.expect_end("SUCCEEDED")
    assert run.step() >= 30
    expect_one_history(run)


@slow
def test_a_rented_run_that_has_reached_its_max_cost_is_resumed(lab: Lab, cloud: Path) -> None:
    lab.shell("hub", "ip addr add 10.8.0.1/24 dev lan")  # of the second head
    store = lab.folder / "store"
    flags = ("--head-cost", "900", f"--control-store=file://{store}", "--offline", "-y")
    run = lab.launch("paid", "aws:1xl4@us-west-2", *ENDLESS_ROUNDS, *flags, exchange="weights")
    run.wait_for_step(2)
    # The copy falls behind, as that of a large checkpoint does.
    (copy,) = store.glob("paid.*/syncer")
    (copy / f"term-{2:020}.claim").touch()
    succeed(lab, "stop-run", "paid")
    run.expect_end("STOPPED")
    assert not machines(cloud) and (run.folder / "syncer/MANIFEST.json").exists()
    (copy / f"term-{2:020}.claim").unlink()

    spent = run.status()["spent_usd"]
    plan_quick_starts(lab)
    assert "already cost" in lab("launch", "--resume-run", "paid", "--max-cost", "150").stderr
    # The head costs 150 $ in the ten minutes of the reserve, and 30 $ in two minutes.
    resume(lab, run, "--max-cost", spent + 150 + 30, "-y")
    end = run.wait_for_end()
    assert (end["state"], end["exit"]) == ("STOPPED", 8) and not machines(cloud)
    assert end["spent_usd"] >= spent + 29, "the first head still counts"
    assert not any((run.folder / "syncer").iterdir()), "the store has a newer one"
    resume(lab, run, "--gpu", "local:1xcpu")
    stop(run)
    expect_one_history(run)
