# SPDX-License-Identifier: Apache-2.0
"""Seats for machines that join: empty ones change no training, and a run needs no other islands."""

import json
import time

import pytest
from shared.runs.faults import codes
from shared.runs.islands import RunOf
from shared.runs.lab import ENDLESS, Lab, lab

assert lab  # fixture

ADDRESS = "--syncer-public-addr=10.7.0.1:4000"


def launch(lab: Lab, *flags: str) -> dict:
    job = (f"--model={lab.model}", f"--data={lab.rows}", "--seq-len=128", "--lora-r=4")
    done = lab("launch", *job, *lab.backend, "--name=open", "-o", "json", *flags)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


def start(lab: Lab, *flags: str) -> RunOf:
    launch(lab, f"--output={lab.folder}/out", *flags)
    return RunOf(lab, "open", lab.folder / "out")


def join(lab: Lab):
    ticket = lab("join", "open", "--issue").stdout.strip()
    return lab.spawn("hub", lab.native, "join", ticket, "--gpu=1xcpu", f"--workdir={lab.folder}/g")


@pytest.mark.parametrize("islands", [1, 2])
def test_empty_seats_change_no_rate_batch_or_schedule(lab: Lab, islands: int) -> None:
    def training(*flags: str) -> tuple:
        plan = launch(lab, f"--gpu={islands}*local:1xcpu", "--dry-run", *flags)
        words = plan["islands"][0]["argv"]
        return plan["check"]["training"], [w for w in words if w.startswith(("--seats", "--betas"))]

    assert training("--external-learners=6", ADDRESS) == training("--outer=auto")


def test_a_run_of_joined_machines_waits_for_them_and_delivers(lab: Lab) -> None:
    run = start(lab, "--external-learners=2", ADDRESS, "--epochs=1")
    run.until(lambda: run.json("status.json"), "the syncer")
    guest = join(lab)
    run.expect_end("SUCCEEDED")
    assert guest.wait(60) == 0
    assert (run.output / "adapter_model.safetensors").exists()


@pytest.mark.parametrize(
    ("flags", "code", "is_best"),
    [
        ("--lr=0.01", 0, False),
        ("--lr=0.01 --load-best-model-at-end", 0, True),
        ("--lr=8 --no-load-best-model-at-end", 12, False),
    ],
)
def test_joined_machines_alone_get_the_same_verdict(lab: Lab, flags, code, is_best) -> None:
    run = start(lab, "--external-learners=1", ADDRESS, "--val-rows=8", "--epochs=2", *flags.split())
    run.until(lambda: run.json("status.json"), "the syncer")
    join(lab)
    status = run.wait_for_end()
    assert (status["exit"], codes(status)) == (code, ["worse_than_base"] * bool(code))
    assert status["delivered_best"] == is_best and status["verdict"] != "unknown"
    assert (run.folder / "islands/0/best/adapter/yeto_manifest.json").exists()


@pytest.mark.slow(reason="outwaits --stall-timeout")
@pytest.mark.parametrize("place", [ADDRESS, "--syncer-region=ssh:box1"])
def test_a_run_without_islands_does_not_stall_and_can_be_stopped(lab: Lab, place: str) -> None:
    lab.add_host("box1")
    run = start(lab, "--gpu=2*join:1xcpu", place, "--stall-timeout=6", *ENDLESS)
    time.sleep(25)  # Several times --stall-timeout.
    guests = [join(lab), join(lab)]
    run.until(lambda: all(run.island(seat)["participation"] for seat in (0, 1)), "their pushes")
    for guest in guests:
        guest.terminate()
        assert guest.wait(120) == 0
    assert lab("stop-run", "open").returncode == 0
    run.expect_end("STOPPED")
    run.until((run.output / "adapter_model.safetensors").exists, "the result")

    done = lab("launch", "--resume-run=open")
    assert done.returncode == 0, done.stderr
    step = run.status()["global_step"]
    join(lab)
    run.until(lambda: (run.status()["global_step"] or 0) > step, "a merge after the resume")
