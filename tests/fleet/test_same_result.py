# SPDX-License-Identifier: Apache-2.0
"""Faults and moves do not change what a run trains. Real processes with PyTorch on a tiny model."""

import json
import os
import shutil
import signal
from collections.abc import Callable

import pytest
import torch
from safetensors.torch import load_file
from shared.models.chat_fixtures import write_rows
from shared.runs.faults import WEIGHTS, kill
from shared.runs.islands import Islands, RunOf, islands
from shared.runs.mixed_fleets import sums
from shared.runs.resuming import steps_of, stop, succeed

from yeto.learner.reporting.metrics import read_metrics

assert islands  # a fixture
slow = pytest.mark.slow(reason="starts PyTorch several times for hundreds of steps")

ROWS = 144  # Enough for a batch that four islands can share.
# The epochs leave the time to interrupt a run several times. At the full automatic rate, this
# tiny random model has a real gradient spike, which the status would report.
LONG = "--epochs=10", "--lr-scale=0.1"


def launch(yeto: Islands, name: str, *flags: str, count: int = 1) -> RunOf:
    yeto.use_torch()
    write_rows(yeto.rows, sums((a, b) for a in range(12) for b in range(ROWS // 12)))
    job = "--model=./model", "--data=rows.jsonl", f"--name={name}", f"--output={name}"
    succeed(yeto, "launch", f"--gpu={count}*local:1xcpu", *job, "--log-every=1", *flags)
    return RunOf(yeto, name, yeto.folder / name)


def move(run: RunOf, count: int, *flags: str) -> None:
    succeed(run.islands, "launch", f"--resume-run={run.name}", f"--gpu={count}*local:1xcpu", *flags)


def result(run: RunOf) -> bytes:
    run.expect_end("SUCCEEDED")
    return (run.output / WEIGHTS).read_bytes()


def second_moments(run: RunOf) -> torch.Tensor:
    files = sorted((run.folder / "syncer").glob("*.safetensors"))
    tensors = {name: one for file in files for name, one in load_file(file).items()}
    return torch.cat([one.ravel() for name, one in tensors.items() if "exp_avg_sq" in name])


def kill_island(run: RunOf) -> None:
    kill([run.island(0)["pid"]])


def lose_machine(run: RunOf) -> None:
    pid = run.island(0)["pid"]
    os.kill(pid, signal.SIGSTOP)
    shutil.rmtree(run.folder / "islands/0/snapshots", ignore_errors=True)
    kill([pid])


def kill_syncer(run: RunOf) -> None:
    kill([run.json("state.json")["syncer"]["pid"]])


def stop_and_resume(run: RunOf) -> None:
    stop(run)
    assert run.status()["progress"] < 1
    succeed(run.islands, "launch", f"--resume-run={run.name}")


def down_and_resume(run: RunOf) -> None:
    succeed(run.islands, "down", run.name)
    succeed(run.islands, "export", run.name, "--out=exported")
    succeed(run.islands, "launch", f"--resume-run={run.name}")


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> RunOf:
    run = launch(Islands(tmp_path_factory.mktemp("undisturbed")), "plain", *LONG)
    run.expect_end("SUCCEEDED")
    assert run.status()["problems"] == []
    return run


@slow
@pytest.mark.parametrize(
    "faults",
    [
        (kill_island, kill_syncer),
        (down_and_resume,),
        (stop_and_resume, kill_island),
        (stop_and_resume, lose_machine),
    ],
    ids=lambda faults: "-".join(fault.__name__ for fault in faults),
)
def test_one_island_gives_the_same_bytes_after_faults(
    islands: Islands, undisturbed: RunOf, faults: tuple[Callable[[RunOf], None], ...]
) -> None:
    run = launch(islands, "shaken", *LONG)
    for fault in faults:
        run.wait_for_step(run.step() + 10)
        fault(run)
    assert result(run) == result(undisturbed)
    assert run.json("status.json")["run_tokens"] == undisturbed.json("status.json")["run_tokens"]


@slow
def test_a_preempted_island_hands_its_last_step_to_the_syncer(islands, undisturbed):
    run = launch(islands, "noticed", *LONG)
    run.wait_for_step(10)
    os.kill(run.island(0)["pid"], signal.SIGTERM)
    assert result(run) == result(undisturbed)
    lines = read_metrics(run.folder / "islands/0/metrics.jsonl")
    (step,) = (line["from_step"] for line in lines if line.get("event") == "resume")
    assert step >= 10 and step in [line["round"] for line in run.tape("round")]


@slow
def test_the_checkpoint_alone_continues_a_run_on_one_island_or_two(islands: Islands) -> None:
    # With this schedule, a short run is the beginning of a longer one.
    flags = "--schedule=constant", "--warmup=0"
    whole = launch(islands, "whole", *flags, "--local-steps=12")
    run = launch(islands, "parts", *flags, "--local-steps=7")
    run.expect_end("SUCCEEDED")
    shutil.rmtree(run.folder / "islands/0/snapshots")
    move(run, 1, "--local-steps=12")
    assert result(run) == result(whole)
    assert run.status()["checkpoint_step"] == 12
    before = second_moments(run)

    move(run, 2, "--local-steps=14")
    run.expect_end("SUCCEEDED")
    batch = run.json("run.json")["check"]["gradient_batch_samples"]
    trained = [ROWS * epoch + position for epoch, position, _ in run.positions("complete")]
    assert trained == list(range(14 * batch))
    # Two steps cannot lower a second moment by more than its decay.
    assert before.any() and (second_moments(run) >= 0.99 * before).all()
    summary = json.loads((run.output / "summary.json").read_text())
    assert (summary["exchange"], len(summary["islands"])) == ("gradients", 2)


@slow
def test_a_run_keeps_its_schedule_and_data_on_1_4_2_and_1_islands(
    islands: Islands, undisturbed: RunOf
) -> None:
    run = launch(islands, "trip", *LONG)
    step = 0
    for count in (4, 2, 1):
        run.wait_for_step(step + 5)
        stop(run)
        step = run.step()
        move(run, count)
        assert len(run.status()["islands"]) == count
    run.expect_end("SUCCEEDED")
    for key in ("global_step", "run_tokens"):
        assert run.json("status.json")[key] == undisturbed.json("status.json")[key]
    wanted, found = (
        [row for row in steps_of(one, 0) if row["step"] > step] for one in (undisturbed, run)
    )
    assert len(found) > 10
    for key in ("step", "lr", "tokens_global"):
        assert [row[key] for row in found] == [row[key] for row in wanted]
    assert [row["loss"] for row in found] == pytest.approx([r["loss"] for r in wanted], rel=0.01)
    assert run.status()["problems"] == []
    assert "island 3 starts training" in succeed(islands, "logs", "trip", "--island=3")
    succeed(islands, "verify", run.output, "--deep")


@slow
def test_a_snapshot_of_one_island_starts_a_run_with_the_same_end(
    islands: Islands, undisturbed: RunOf
) -> None:
    first = launch(islands, "first", *LONG)
    first.wait_for_step(10)
    stop(first)
    snapshot = max((first.folder / "islands/0/snapshots").glob("step-*"))
    second = launch(islands, "second", *LONG, f"--resume-from={snapshot}")
    assert result(second) == result(undisturbed)
