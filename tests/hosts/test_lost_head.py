# SPDX-License-Identifier: Apache-2.0
"""A run without a bucket survives its head node, and each command that it advises works.

Real processes run on hosts with a real sshd in network namespaces, and on the stand-in cloud.
"""

import json
import os
import re
import shlex
import shutil
import signal
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from shared.clouds.rented_fleet import cloud, machines
from shared.clouds.services import start_service
from shared.diffusion.launches import prepare
from shared.rl.rl_runs import destroy, numpy_rl, rl
from shared.runs.cli_fakes import is_alive, until
from shared.runs.faults import WEIGHTS
from shared.runs.islands import RunOf
from shared.runs.lab import kill_all, lab, processes_with
from shared.runs.resuming import steps_of, stop, succeed

assert lab and cloud and rl and numpy_rl  # fixtures
slow = pytest.mark.slow(reason="waits for real timeouts, or starts several heads")

ON_BOX1 = "--syncer-region=ssh:box1"
ONE = "--gpu=ssh:1xcpu@box2"
TWO = "--gpu=ssh:1xcpu@box2,ssh:1xcpu@box3"
RENTED = ("--gpu=aws:1xl4@us-west-2", "--offline", "-y")
ENDLESS = "--local-steps=1000000"
# These shorten waits only.
QUICK = "--controller-poll=1"
OFTEN = ("--snapshot-every=30", "--checkpoint-every=1")


def launch(lab, *flags, name="job"):
    for host in sorted(set(re.findall(r"box\d", " ".join(flags)))):
        lab.add_host(host)
    job = "--model=./model", "--data=rows.jsonl", f"--name={name}", f"--output={name}"
    succeed(lab, "launch", *job, *lab.backend, "--log-every=1", *flags)
    return RunOf(lab, name, lab.folder / name)


def reach(run, step):
    run.until(lambda: (run.status()["global_step"] or 0) >= step, f"step {step}")


def saved_step(folder, pattern):
    steps = [json.loads(path.read_text())["global_step"] for path in folder.glob(pattern)]
    return max(steps, default=0)


def has_trained(metrics):
    return metrics.read_text().count('"loss"') > 5


def journal(run, name="journal.jsonl"):
    return [json.loads(line[:-9]) for line in (run.folder / name).read_text().splitlines()]


def heads(run):
    return [line["what"] for line in journal(run, "far/journal.jsonl") if line["kind"] == "rent"]


def follower(lab):
    own = processes_with(f"YETO_HOME={lab.home}\0")
    return next(pid for pid in own if b"_follow" in Path(f"/proc/{pid}/cmdline").read_bytes())


@contextmanager
def asleep(lab):
    pid = follower(lab)
    os.kill(pid, signal.SIGSTOP)
    yield
    os.kill(pid, signal.SIGCONT)


def advice(run, code):
    """The commands that status gives for a problem, by their first word."""

    def find():
        return [one for one in run.status()["problems"] if one["code"] == code]

    (problem,) = run.until(find, code, 1.0)
    commands = [shlex.split(line.split(": yeto ")[1]) for line in problem["next"]]
    return {words[0]: words for words in commands}


def expect_one_result(run):
    succeed(run.islands, "verify", run.output, "--deep")
    assert [line["kind"] for line in journal(run)].count("delivered") == 1
    assert all(island["attempt"] == 0 for island in run.status()["islands"])


def expect_undisturbed_weights(run, steps):
    assert [line["step"] for line in steps_of(run, 0)] == list(range(1, steps + 1))
    calm = launch(run.islands, "--gpu=local:1xcpu", f"--local-steps={steps}", name="calm")
    calm.expect_end("SUCCEEDED")
    assert (run.output / WEIGHTS).read_bytes() == (calm.output / WEIGHTS).read_bytes()


def test_a_destroyed_head_is_replaced_and_its_island_continues(lab):
    run = launch(lab, ONE, ON_BOX1, ENDLESS, QUICK)
    reach(run, 5)
    destroy(lab, "box1")
    run.until(lambda: run.json("status.json")["term"] > 1, "the second head")
    reach(run, steps_of(run, 0)[-1]["step"] + 5)
    succeed(lab, "launch", "--resume-run=job")  # As a script would, which has seen the loss too.
    stop(run)
    expect_one_result(run)
    assert [line["step"] for line in steps_of(run, 0)] == list(range(1, run.step() + 1))
    assert len(heads(run)) == 2
    assert lab.is_clean("box1", "box2")


@slow
def test_with_default_flags_a_lost_head_does_not_change_the_result(lab):
    run = launch(lab, ONE, ON_BOX1, "--local-steps=300")
    reach(run, 20)
    destroy(lab, "box1")
    run.expect_end("SUCCEEDED")
    assert len(heads(run)) == 2
    expect_one_result(run)
    expect_undisturbed_weights(run, 300)


@slow
@pytest.mark.parametrize("exchange", ["gradients", "weights"])
def test_a_fleet_continues_from_its_islands_copy_after_the_launcher_has_slept(lab, exchange):
    run = launch(lab, TWO, ON_BOX1, ENDLESS, QUICK, *OFTEN, f"--exchange={exchange}")
    copies = "box[23]/.yeto/nodes/job-*/syncer/MANIFEST.json"
    with asleep(lab):
        until(lambda: saved_step(lab.folder, copies) > 10, "an island's copy")
        destroy(lab, "box1")
        saved = saved_step(lab.folder, copies)
        assert saved_step(run.folder, "syncer/MANIFEST.json") < saved
    reach(run, saved + 10)
    stop(run)
    expect_one_result(run)
    assert sum(run.json("syncer/MANIFEST.json")["forks"][-1]["versions"]) >= saved
    assert lab.is_clean("box1", "box2", "box3")


@slow
def test_an_rl_run_finishes_under_its_second_head_without_repeating_a_round(numpy_rl, lab):
    lab.add_host("box1")
    lab.add_host("box2")
    run = numpy_rl.tiny("job", 60, "--lr", "1e-4", "--gpu", "ssh:1xcpu@box2", ON_BOX1)
    run.until(lambda: run.status() and len(run.rounds()) >= 3, "three rounds")
    destroy(lab, "box1")
    run.expect_end("SUCCEEDED")
    assert len(heads(run)) == 2
    expect_one_result(run)
    assert [line["step"] for line in run.rounds()] == list(range(1, 61))
    cut = load_file(next(run.folder.glob("islands/0/snapshots/step-*060/params-*")))
    for name, values in load_file(run.output / WEIGHTS).items():
        np.testing.assert_allclose(values, cut[name], atol=1e-6)


@slow
def test_a_diffusion_run_finishes_under_its_second_head(lab):
    lab.use_torch()
    lab.add_host("box1")
    lab.add_host("box2")
    job = *prepare(lab, "sdxl"), "--name=job", "--output=job", "--local-steps=30", "--log-every=1"
    succeed(lab, "launch", ONE, ON_BOX1, *job)
    run = RunOf(lab, "job", lab.folder / "job")
    reach(run, 1)
    destroy(lab, "box1")
    run.expect_end("SUCCEEDED")
    assert len(heads(run)) == 2
    expect_one_result(run)
    assert [line["step"] for line in steps_of(run, 0)] == list(range(1, 31))


@slow
def test_a_head_that_returns_from_a_partition_leaves_the_run_to_its_successor(lab):
    run = launch(lab, TWO, ON_BOX1, ENDLESS, QUICK, *OFTEN)
    reach(run, 10)
    lab.shell("hub", "ip link set box1 down")
    run.until(lambda: len(heads(run)) == 2, "a successor")
    (old,) = lab.nodes("box1").glob("job-*/run")
    old_syncer = json.loads((old / "status.json").read_text())
    assert not is_alive(old_syncer["pid"]), "it has stopped before its successor starts"
    run.until(lambda: run.json("status.json")["term"] > 1, "its syncer")
    lab.shell("hub", "ip link set box1 up")
    until(lambda: lab.is_clean("box1"), "the old head's departure")
    reach(run, old_syncer["global_step"] + 10)
    stop(run)
    expect_one_result(run)
    terms = [line["term"] for line in run.tape("round")]
    assert terms == sorted(terms)
    assert len(set(terms)) <= 2
    assert heads(run)[-1].endswith("@box2")
    assert lab.is_clean("box1", "box2", "box3")


@slow
def test_a_partitioned_head_that_nobody_has_replaced_continues(lab):
    run = launch(lab, ONE, ON_BOX1, "--local-steps=300")
    reach(run, 20)
    with asleep(lab):
        lab.shell("hub", "ip link set box1 down")
        (log,) = lab.nodes("box1").glob("job-*/run/logs/controller.log")
        until(lambda: "may have taken over" in log.read_text(), "the end of its lease")
        lab.shell("hub", "ip link set box1 up")
        until(lambda: "taking over run" in log.read_text(), "a new lease")
    run.expect_end("SUCCEEDED")
    assert len(heads(run)) == 1
    expect_one_result(run)
    expect_undisturbed_weights(run, 300)


@slow
def test_a_head_that_only_the_launcher_cannot_reach_is_left_alone(lab):
    run = launch(lab, ONE, ON_BOX1, ENDLESS, QUICK)
    reach(run, 5)
    lab.shell("hub", "ip route add unreachable 10.7.0.11")
    run.until(lambda: "still in contact with box2" in lab("status", "job").stdout, "why", 2.0)
    assert "launch" not in advice(run, "head_silent")
    assert "cannot be replaced now" in lab("launch", "--resume-run=job").stderr
    lab.shell("hub", "ip route del unreachable 10.7.0.11")
    stop(run)
    assert run.json("status.json")["term"] == 1


@slow
@pytest.mark.parametrize(
    ("fate", "command"),
    [
        *((fate, "launch") for fate in ("destroyed", "rebooted", "hung", "unreachable")),
        *((fate, "down") for fate in ("destroyed", "hung")),
    ],
)
def test_the_advice_works_when_no_follower_is_running(lab, fate, command):
    run = launch(lab, ONE, ON_BOX1, ENDLESS, QUICK, *OFTEN)
    (run.folder / "far/follow.log").unlink()
    (run.folder / "far/follow.log").mkdir()  # So no command can start another one.
    os.kill(follower(lab), signal.SIGKILL)
    reach(run, 20)
    if fate == "unreachable":
        lab.shell("hub", "ip link set box1 down")
        run.until(lambda: "launch" in advice(run, "head_silent"), "the end of its lease")
    else:
        for pid in processes_with(f"YETO_NODE={lab.nodes('box1')}"):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP if fate == "hung" else signal.SIGKILL)
        if fate == "destroyed":
            shutil.rmtree(lab.nodes("box1"))
        (run.folder / "far/heard").write_text(str(time.time() - 61))  # As it is a minute later.
    commands = advice(run, "head_silent")
    succeed(lab, *commands["status"])
    (run.folder / "far/follow.log").rmdir()
    succeed(lab, *commands[command])
    if command == "down":
        assert lab.is_clean("box2")
        commands = advice(run, "no_result")
        succeed(lab, *commands["export"])
        succeed(lab, "verify", "DIR", "--deep")
        succeed(lab, *commands["launch"])
    logged = len(steps_of(run, 0))
    run.until(lambda: run.status() and len(steps_of(run, 0)) > logged, "further steps")
    stop(run)
    assert [line["step"] for line in steps_of(run, 0)].count(1) == 1


@slow
@pytest.mark.parametrize("mode", ["finish", "now"])
def test_a_stop_that_waits_for_the_next_head_delivers_the_last_step(lab, mode):
    run = launch(lab, ONE, ON_BOX1, ENDLESS, QUICK)
    with asleep(lab):
        metrics = "job-*/islands/0/metrics.jsonl"
        until(lambda: any(map(has_trained, lab.nodes("box2").glob(metrics))), "a step")
        destroy(lab, "box1")
        asked = lab("stop-run", "job", f"--mode={mode}", "--timeout=1")
        assert "the request is stored" in asked.stderr
    run.expect_end("STOPPED")
    last = steps_of(run, 0)[-1]["step"]
    succeed(lab, "export", "job", "--out=again")
    assert (lab.folder / "again" / WEIGHTS).read_bytes() == (run.output / WEIGHTS).read_bytes()
    assert f"of step {last}" in succeed(lab, "launch", "--resume-run=job")


@slow
def test_down_releases_the_islands_of_a_head_that_may_still_be_working(lab):
    pinned = "--syncer-public-addr=10.7.0.11:29400"  # So the head cannot move.
    run = launch(lab, ONE, ON_BOX1, ENDLESS, QUICK, pinned)
    reach(run, 5)
    lab.shell("hub", "ip link set box1 down")
    # The first advice comes before the follower has examined the head.
    run.until(lambda: "--discard-artifact" in advice(run, "head_silent")["down"], "a finding")
    commands = advice(run, "head_silent")
    assert commands.keys() == {"status", "down"}
    refused = lab("down", "job")
    assert refused.returncode == 2
    assert lab.is_clean("box2")
    assert shlex.join(commands["down"]) in refused.stderr
    succeed(lab, *commands["down"])
    assert run.status()["state"] == "DOWN"


@slow
def test_a_launcher_that_wakes_too_late_rents_nothing_and_has_the_rescued_state(lab):
    run = launch(lab, ONE, ON_BOX1, ENDLESS, QUICK, "--orphan-timeout=10", "--max-alone=1")
    reach(run, 20)
    with asleep(lab):
        destroy(lab, "box1")
        until(lambda: not processes_with(f"YETO_NODE={lab.nodes('box2')}"), "the orphan's end")
    assert run.wait_for_end()["state"] == "FAILED"
    assert len(heads(run)) == 1
    succeed(lab, *advice(run, "no_result")["launch"])
    reach(run, steps_of(run, 0)[-1]["step"] + 5)
    stop(run)
    assert [line["step"] for line in steps_of(run, 0)].count(20) == 1


@slow
def test_the_result_on_a_rebooted_head_is_delivered(lab):
    run = launch(lab, ONE, ON_BOX1, "--local-steps=40", "--val-data=heldout.jsonl", QUICK)
    with asleep(lab):
        (state,) = lab.nodes("box1").glob("job-*/run/state.json")
        until(lambda: json.loads(state.read_text())["state"] == "SUCCEEDED", "the end")
        kill_all(f"YETO_NODE={lab.nodes('box1')}")
    run.expect_end("SUCCEEDED")
    assert len(heads(run)) == 1
    expect_one_result(run)
    succeed(lab, "export", "job", "--version=best", "--out=best")
    assert lab.is_clean("box1", "box2")


@slow
def test_the_scores_of_a_result_that_the_head_has_uploaded_can_be_compared(lab, cloud):
    start_service(lab, "hub")
    job = "--model=./model", "--data=rows.jsonl", "--val-data=heldout.jsonl", "--local-steps=10"
    fleet = "--gpu=aws:1xl4@us-west-2", "-y", QUICK, *lab.backend
    succeed(lab, "launch", *job, *fleet, "--name=job", "--output=hf://org/tuned", "--wait")
    (row,) = json.loads(succeed(lab, "compare", "job", "-o", "json"))["runs"]
    assert row["verdict"] == "best" and row["step"] == 10


@slow
def test_a_stop_waits_for_an_island_that_has_not_found_the_new_controller(lab):
    run = launch(lab, ONE, ENDLESS)
    reach(run, 20)
    pids = run.json("controller.json")["pid"], run.json("state.json")["syncer"]["pid"]
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    until(lambda: not any(map(is_alive, pids)), "their end")
    trained = steps_of(run, 0)[-1]["step"]
    (run.folder / "relay").unlink()  # The next controller takes another port.
    stop(run)
    assert steps_of(run, 0)[-1]["step"] > trained
    last = steps_of(run, 0)[-1]["step"]
    succeed(lab, "export", "job", "--out=again")
    assert (lab.folder / "again" / WEIGHTS).read_bytes() == (run.output / WEIGHTS).read_bytes()
    assert f"of step {last}" in succeed(lab, "launch", "--resume-run=job")


def preempt(machine):
    kill_all(f"YETO_NODE={machine}\0")
    shutil.rmtree(machine)


@slow
def test_a_rented_successor_adopts_an_island_that_the_launcher_never_saw(lab, cloud):
    lab.env["YETO_NODE_TIMEOUT_S"] = "20"
    run = launch(lab, *RENTED, ENDLESS, QUICK, *OFTEN, "--head-cost=36", "--max-cost=500")
    reach(run, 5)
    kinds = [line["kind"] for line in journal(run)]
    assert kinds.index("rented") < kinds.index("controller"), "it was rented with the head"
    spent = run.status()["spent_usd"]
    with asleep(lab):
        head, island = machines(cloud)
        preempt(island)
        metrics = "*-l0-a1/boot/islands/0/metrics.jsonl"
        until(lambda: any(map(has_trained, cloud.glob(metrics))), "the next")
        preempt(head)
        lab.shell("hub", "ip addr flush dev lan; ip addr add 10.8.0.1/24 dev lan")
    run.until(lambda: run.json("status.json")["term"] > 1, "the second head")
    reach(run, run.step() + 10)
    assert [one.name[11:] for one in machines(cloud)] == ["head-a1", "l0-a1"]
    assert run.status()["spent_usd"] > spent > 0
    stop(run)
    succeed(lab, "verify", run.output, "--deep")
    assert not machines(cloud)


@slow
def test_islands_are_released_while_the_head_is_sold_out(lab, cloud):
    job = "--model=./model", "--data=rows.jsonl", *lab.backend, *RENTED, QUICK
    done = lab("launch", *job, "--syncer-region=us-east-2", "--recover-timeout=0")
    assert "cannot start the head node" in done.stderr
    assert any(cloud.glob("*-l0-a0.json"))
    assert not machines(cloud)
