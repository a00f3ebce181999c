# SPDX-License-Identifier: Apache-2.0
"""With a real syncer: each row is in the weights once, and a run's state survives restarts and
moves between one island and several."""

import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import load_file
from shared.paths import TESTS
from shared.runs.counting_island import BATCH, LR, ROWS, connect, recipe, train
from shared.runs.syncer_process import WAIT_S, Syncer, until

from yeto import _core

NONE = {"exchange": "none", "learners": "1", "lease_ms": "60000"}


@pytest.fixture
def syncer(tmp_path):
    made = Syncer(tmp_path)
    yield made
    if made.process:
        kill(made.process)


def kill(process):
    process.kill()
    process.wait()


def checkpoint(syncer):
    manifest = syncer.json("checkpoint/MANIFEST.json")
    return manifest, load_file(syncer.folder / "checkpoint" / manifest["fragments"][0]["name"])


def commits(syncer):
    return [line for line in syncer.tape() if line["event"] == "round" and line["committed"]]


def settled_rows(syncer):
    """Checks that the checkpoint's weights hold its settled rows once and no others."""
    manifest, tensors = checkpoint(syncer)
    settled = np.zeros(ROWS)
    for rows in manifest["data"]["settled"]:
        settled[rows["first"] : rows["first"] + rows["count"]] += 1
    np.testing.assert_allclose(-tensors["params"] / LR, settled, atol=1e-3)
    assert manifest["ledger"]["merged"] == 10 * settled.sum()
    return settled.sum()


@pytest.mark.parametrize("epoch_samples", [ROWS, 0], ids=["fixed-batches", "requested-rows"])
def test_each_row_is_in_the_weights_once_after_kills_a_pause_and_a_restart(
    syncer, request, epoch_samples
):
    def start_island(seat):
        program = sys.executable, "-m", "shared.runs.counting_island"
        env = os.environ | {"PYTHONPATH": str(TESTS)}
        island = subprocess.Popen([*program, syncer.folder, str(seat), str(epoch_samples)], env=env)
        request.addfinalizer(lambda: kill(island))
        return island

    def await_steps():
        target = min(len(commits(syncer)) + 5, ROWS // BATCH - 5)
        until(lambda: len(commits(syncer)) >= target, "more steps")

    flags = "--exchange=gradients", "--wire-dtype=f32", "--data-leases", "--data-epochs=1"
    flags += "--lease-ms=1000", "--checkpoint-every=0.5", "--resume"
    syncer.start(*flags, learners="4", min_round_ms="100")
    islands = [start_island(seat) for seat in range(4)]
    for seat in range(2):
        await_steps()
        kill(islands[seat])
    islands[2].send_signal(signal.SIGSTOP)
    until(lambda: "island 2 was lost" in syncer.log(), "the heartbeat timeout")
    islands[2].send_signal(signal.SIGCONT)
    await_steps()
    kill(syncer.process)
    assert settled_rows(syncer) < ROWS
    syncer.start(*flags, learners="4")
    start_island(0)
    assert syncer.wait() == 0, syncer.log()
    assert settled_rows(syncer) == ROWS
    if epoch_samples:
        sizes = {
            line["round"]: line["step"]["samples"] for line in commits(syncer) if "step" in line
        }
        assert sizes.pop(ROWS // BATCH + 1) == ROWS % BATCH
        assert set(sizes.values()) == {BATCH}
        assert syncer.json("status.json")["run_tokens"] == 10 * ROWS


def lone_island(syncer, seat=0, weights=None, **changes):
    weights = np.zeros(ROWS, np.float32) if weights is None else weights
    island = connect(syncer.folder, seat, weights, recipe=recipe(**changes), local_optimizer=True)
    island.wait_ready(WAIT_S)
    return island


def send(island, step, parts=3):
    """Sends a made-up state of that step, and returns its values."""
    values = np.random.default_rng(step).random((parts, ROWS), np.float32)
    rows = [(0, 0, step * BATCH)]
    island.send_state(
        step, 10 * step * BATCH, rows, b"\0note", parts, lambda out: np.copyto(out, values)
    )
    return values


def test_a_lone_islands_state_survives_a_restart_of_either_end(syncer):
    syncer.start(**NONE, checkpoint_every="9999")
    island = lone_island(syncer)
    assert island.take_state() is None
    assert island.step(480).state_wanted
    values = send(island, 1)
    assert island.await_state(WAIT_S)
    report = island.step(480)
    assert (report.global_step, report.run_tokens, report.state_wanted) == (2, 960, False)
    shown = {"global_step": 2, "run_tokens": 960, "durable_step": 1, "total_steps": 84}
    until(lambda: shown.items() <= syncer.json("status.json").items(), "the island's progress")
    with pytest.raises(_core.BoundaryError, match="island 0 trains this run alone"):
        lone_island(syncer, seat=1)

    island.close()
    island = lone_island(syncer)
    state = vars(island.take_state())
    assert np.array_equal(state.pop("values"), values)
    assert state == {"step": 1, "tokens": 480, "rows": [(0, 0, BATCH)], "note": b"\0note"}
    island.set_progress(1, 480)

    kill(syncer.process)
    island.step(480)
    syncer.start("--resume", **NONE, checkpoint_every="9999")
    until(lambda: island.poll().state_wanted, "the restarted syncer's request")
    assert syncer.finish().returncode == 0
    until(island.draining, "the end of the run")
    for step in range(2, 6):  # Each replaces an upload that is under way.
        values = send(island, step)
    assert island.finalize("drain", WAIT_S).global_step == 5
    assert island.poll().bytes_received == values.nbytes, "the final weights are not downloaded"
    assert syncer.wait() == 0
    manifest, tensors = checkpoint(syncer)
    assert manifest["final"]
    assert np.array_equal([tensors[name] for name in ("params", "exp_avg", "exp_avg_sq")], values)


def test_a_stop_waits_for_the_last_state_of_an_island_that_was_silent(syncer):
    syncer.start(**NONE | {"lease_ms": "500"})
    island = lone_island(syncer)
    island.step(480)
    send(island, 1)
    assert island.await_state(WAIT_S)
    assert syncer.finish().returncode == 0
    until(lambda: syncer.json("status.json")["phase"] == "sweeping", "the stop")
    island.close()
    until(
        lambda: syncer.json("status.json")["seats"][0]["state"] == "lost", "the heartbeat timeout"
    )
    island = lone_island(syncer)
    island.set_progress(2, 960)
    send(island, 2)
    assert island.finalize("drain", WAIT_S).global_step == 2


def test_a_run_moves_from_one_island_to_three_to_two_and_back(syncer):
    syncer.start(**NONE)
    island = lone_island(syncer)
    first = send(island, 2)
    island.finalize("limit", WAIT_S)
    assert syncer.wait() == 0
    cosine = SimpleNamespace(kind="cosine", warmup=0, least=0, decay=0)
    for term, (count, codec, last) in enumerate([(3, "q4", 5), (2, "f32", 8)], 1):
        flags = "--resume", "--data-leases", f"--ended-term={term}", f"--wire-dtype={codec}"
        syncer.start(*flags, exchange="gradients", learners=str(count), lease_ms="60000")
        options = {"beta1": 0.5, "beta2": 0.5, "max_tokens": 480 * last, "schedule": cosine}
        with ThreadPoolExecutor(count) as pool:
            results = [pool.submit(train, syncer.folder, seat, **options) for seat in range(count)]
        assert syncer.wait() == 0
    rate = _core.learning_rate(recipe(**options), 8, 480 * 7.5, 7 * BATCH)
    assert commits(syncer)[-1]["step"]["lr"] == pytest.approx(rate)
    assert syncer.json("status.json")["seats"][2]["state"] == "left"

    syncer.start("--resume", "--ended-term=3", **NONE)
    state = vars(lone_island(syncer).take_state())
    values = state.pop("values")
    assert state.pop("note") == b"\0note"  # It has the evaluation history, which a fleet keeps.
    assert state == {"step": 8, "tokens": 8 * 480, "rows": [(0, 0, 8 * BATCH)]}
    assert np.array_equal(values[0], results[0].result())
    # Where a row had no gradient, each of the six steps has only halved the moments.
    is_trained = (values[1:] != first[1:] / 2**6).any(axis=0)
    assert list(np.flatnonzero(is_trained)) == list(range(2 * BATCH, 8 * BATCH))


def test_the_higher_step_wins_and_weights_alone_cannot_move_to_a_fleet(syncer):
    syncer.start(**NONE)
    weights = np.zeros(ROWS, np.float32)
    island = lone_island(syncer, weights=weights)
    values = send(island, 5, parts=1)
    assert island.await_state(WAIT_S)
    send(island, 4, parts=1)
    assert island.finalize("limit", WAIT_S).global_step == 5
    assert np.array_equal(weights, values[0])
    assert syncer.wait() == 0
    assert "resume it on one island" in syncer.refused("--resume", exchange="gradients")[1]
    syncer.start("--resume", **NONE)
    assert np.array_equal(lone_island(syncer).take_state().values, values)


@pytest.mark.parametrize("value", [0, 0.5])
def test_a_state_arrives_whose_values_would_fit_into_16_bits(syncer, value):
    """The moments of an adapter that never gets a gradient are all zero."""
    syncer.start(**NONE)
    island = lone_island(syncer)
    island.send_state(1, 0, [], b"", 3, lambda out: out.fill(value))
    assert island.await_state(WAIT_S)
    island.close()
    assert np.array_equal(lone_island(syncer).take_state().values, np.full((3, ROWS), value))


def test_bad_states_and_settings_are_refused(syncer):
    assert "for a run on one island" in syncer.refused(exchange="none")[1]
    syncer.start(**NONE)
    with pytest.raises(_core.BoundaryError, match="start it with --exchange none"):
        train(syncer.folder, 0)
    island = lone_island(syncer)
    with pytest.raises(_core.BoundaryError, match="needs a send_state"):
        island.finalize()
    with pytest.raises(_core.BoundaryError, match="1 part"):
        send(island, 1, parts=2)
    with pytest.raises(_core.BoundaryError, match="do not fit in an epoch"):
        send(island, ROWS)
    send(island, 1)
    assert island.await_state(WAIT_S)
    island.send_state(2, 0, [], b"", 3, lambda out: out[2].fill(np.nan))
    with pytest.raises(_core.BoundaryError, match="state of step 2: it has NaN"):
        island.await_state(WAIT_S)
    assert lone_island(syncer).take_state().step == 1


def test_the_schedule_follows_the_samples():
    linear = recipe(schedule=SimpleNamespace(kind="linear", warmup=0, least=0, decay=0))
    rates = [_core.learning_rate(linear, step + 1, 0, step * BATCH) for step in range(84)]
    assert rates == pytest.approx([LR * (1 - (step + 0.5) / 84) for step in range(84)])
