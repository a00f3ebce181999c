# SPDX-License-Identifier: Apache-2.0
"""An overfitting run stops at the same step, with the same best version, whatever is killed."""

import os
import re
import signal
import subprocess

import pytest
from shared.rl.rl_runs import destroy
from shared.runs.cli_fakes import is_alive
from shared.runs.faults import codes, kill
from shared.runs.islands import Islands, islands
from shared.runs.lab import lab
from shared.runs.resuming import succeed
from shared.runs.versions import (
    GATED,
    OVERFIT,
    at_gate,
    close_gates,
    distance,
    export,
    launch,
    listed,
    write_noise,
)

assert islands and lab  # fixtures
pytestmark = pytest.mark.slow(reason="restarts PyTorch islands several times")

JOB = f"{OVERFIT} --save-steps=15 --save-total-limit=20"
EXACT = "--exchange=gradients --wire-dtype=f32 --max-lag=0"


@pytest.fixture(scope="module")
def calm(tmp_path_factory):
    yeto = Islands(tmp_path_factory.mktemp("calm"))
    yeto.use_torch()
    write_noise(yeto)
    run = launch(yeto, "calm", "local:1xcpu", JOB)
    run.expect_end("STOPPED")
    return run


def steps_of(run):
    return {name: row["step"] for name, row in listed(run).items()}


def best_scheduled_step(run):
    return steps_of(run)["last"] - 40


def expect_same_versions(run, calm, share):
    """`share` is of the distance between the best weights and the last."""
    run.expect_end("STOPPED")
    assert steps_of(run) == steps_of(calm)
    assert not {"version_lost", "optimizer_reset"} & set(codes(run.status()))
    apart = distance(calm.output, export(calm, "last"))
    errors = [distance(export(run, name), export(calm, name)) for name in steps_of(calm)]
    worst = max(distance(run.output, calm.output), *errors)
    print(f"{steps_of(run)}, differing by at most {worst / apart:.2g}")
    assert worst <= share * apart


@pytest.mark.parametrize(
    ("count", "flags", "share"),
    [
        (1, "", 0),
        (1, "--checkpoint-every=0.1", 0),
        (2, EXACT, 0.01),
    ],
)
def test_kills_of_islands_and_syncer_change_no_version(calm, islands, count, flags, share):
    best, last = best_scheduled_step(calm), steps_of(calm)["last"]
    write_noise(islands)
    close_gates(islands, best, best + 20, best + 30, last)
    run = launch(islands, "job", f"{count}*local:1xcpu", f"{JOB} {GATED} {flags}")
    with at_gate(run, best) as evaluator:
        kill([evaluator])
    with at_gate(run, best + 20):
        kill([run.json("endpoint.json")["pid"]])
    with at_gate(run, best + 30):
        kill([row["pid"] for row in run.status()["islands"] if row["pid"]])
    with at_gate(run, last) as evaluator:
        kill([evaluator])
    expect_same_versions(run, calm, share)


@pytest.mark.parametrize("flags", ["", "--lockstep --ranks=2 --shard=fsdp"], ids=["plain", "fsdp"])
def test_a_fleet_with_compression_skips_no_evaluation(islands, flags):
    """Its weights differ from one island's, so Transformers scores the delivered ones."""
    write_noise(islands)
    close_gates(islands, 40)
    run = launch(islands, "job", "2*local:1xcpu", f"{JOB} {GATED} --exchange=gradients {flags}")
    with at_gate(run, 40) as evaluator:
        kill([] if flags else [evaluator])  # A lockstep run does not survive that.
    run.expect_end("STOPPED")
    events = [row["data"] for row in run.tape("metric")]
    losses = {one["at_step"]: one["loss"] for one in events if one.get("when") == "during"}
    best = min(losses, key=losses.get)
    scheduled = [step for step in losses if step % 10 == 0]
    end = min(scheduled, key=losses.get) + 40
    assert list(losses) == [step for step in range(1, end + 1) if step % 10 == 0 or step % 15 == 0]
    assert list(steps_of(run).values()) == [*range(15, end + 1, 15), best, end]
    text = succeed(
        islands, "eval", "job", f"--data={islands.heldout}", "--loss-only", "--no-compare"
    )
    assert float(re.findall(r"([\d.]+) \[", text)[0]) == pytest.approx(losses[best], abs=2e-3)


def test_the_patience_moves_from_two_islands_to_one(calm, islands):
    step = best_scheduled_step(calm) + 20
    write_noise(islands)
    close_gates(islands, step)
    run = launch(islands, "job", "2*local:1xcpu", f"{JOB} {GATED} {EXACT}")
    with at_gate(run, step):
        succeed(islands, "stop-run", "job")
        run.until(lambda: run.tape("finish"), "the stop")
    assert run.wait_for_end()["trained_step"] < steps_of(calm)["last"]
    run.until(lambda: not is_alive(run.json("controller.json")["pid"]), "the controller's exit")
    succeed(islands, "launch", "--resume-run=job", "--gpu=local:1xcpu")
    expect_same_versions(run, calm, 0.01)


@pytest.mark.parametrize("has_store", [False, True])
def test_versions_outlive_the_machines_of_island_and_head(calm, lab, has_store):
    best = best_scheduled_step(calm)
    write_noise(lab)
    close_gates(lab, best + 20, best + 30)
    for host in "box1", "box2":
        lab.add_host(host, YETO_TEST_GATES=lab.env["YETO_TEST_GATES"])
    store = lab.folder / "store"
    flags = "--syncer-region=ssh:box1 --checkpoint-every=0.1 --snapshot-every=1 --controller-poll=1"
    flags += f" --control-store={store}" if has_store else ""
    run = launch(lab, "job", "ssh:1xcpu@box2", f"{JOB} {GATED} {flags}")
    with at_gate(run, best + 20):
        destroy(lab, "box2")
    with at_gate(run, best + 30):
        wanted = {steps_of(calm)["best"], *range(15, best + 30, 15)}
        run.until(lambda: wanted <= set(steps_of(run).values()), "copies of the versions", 1.0)
        destroy(lab, "box1")
        for lease in store.glob("job.*/*.lease"):
            lease.write_text("1 RUNNING")  # as it is a minute later
    expect_same_versions(run, calm, 0)
    if has_store:
        assert len(list(store.glob("job.*/versions/*yeto_manifest.json"))) == len(listed(run)) - 1


def test_eval_and_chat_take_a_version(calm):
    yeto, summary = calm.islands, calm.json("artifacts/summary.json")
    words = "--version=last", "--against=calm@best", f"--data={yeto.heldout}", "--loss-only"
    losses = re.findall(r"([\d.]+) \[", succeed(yeto, "eval", "calm", *words))[:2]
    wanted = [summary["heldout_loss_best"], summary["heldout_loss_after"]]
    assert list(map(float, losses)) == pytest.approx(wanted, abs=2e-3)

    def answer(*source):
        command = [yeto.program, "chat", *source, "--temperature=0", "--max-new-tokens=12"]
        return subprocess.check_output(command, input=b"Question 1?", env=yeto.env)

    assert answer("calm", "--version=15") == answer(export(calm, 15)) != answer("calm")


def test_last_weights_without_an_evaluation_are_a_problem(islands):
    write_noise(islands)
    close_gates(islands, 10)
    run = launch(islands, "job", "local:1xcpu", f"{GATED} --max-steps=20 --eval-every=50")
    with at_gate(run, 10) as evaluator:
        succeed(islands, "stop-run", "job", "--mode=no-relaunch")
        os.kill(evaluator, signal.SIGTERM)
    status = run.wait_for_end()
    assert status["delivered_step"] == 10 and "no_final_evaluation" in codes(status)
