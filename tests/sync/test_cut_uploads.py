# SPDX-License-Identifier: Apache-2.0
"""A lone island's upload to a real syncer is cut, interrupted or slow."""

import math
import signal

import numpy as np
import pytest
from safetensors.numpy import load_file
from shared.runs.counting_island import BATCH, ROWS, connect, recipe
from shared.runs.slow_link import SlowLink
from shared.runs.syncer_process import WAIT_S, Syncer, until

from yeto.learner.exchange.none import finishing_saves_more

NONE = {"exchange": "none", "learners": "1", "lease_ms": "60000"}
VALUES = 500_000
PART = 4 * VALUES
LAST_STEP = math.ceil(ROWS / BATCH)


def state_of(step):
    return np.random.default_rng(step).random((3, VALUES), np.float32)


class Pair:
    """A syncer, and its island behind a slow link."""

    def __init__(self, folder):
        self.syncer = Syncer(folder)
        self.syncer.start(**NONE)
        self.link = SlowLink(folder)
        self.join()

    def join(self):
        self.link.allow(math.inf)
        self.weights = np.zeros(VALUES, np.float32)
        self.island = connect(
            self.link.folder, 0, self.weights, recipe=recipe(), local_optimizer=True
        )
        self.island.wait_ready(WAIT_S)

    def lose_island(self):
        self.island.close()
        self.link.drop()

    def restart_syncer(self, **changes):
        self.syncer.process.kill()
        self.syncer.wait()
        self.syncer.start("--resume", **NONE | changes)

    def send(self, step):
        rows = [(0, 0, min(step * BATCH, ROWS))]
        self.island.set_progress(step, 10 * step)
        self.island.send_state(
            step, 10 * step, rows, bytes([step]), 3, lambda out: np.copyto(out, state_of(step))
        )

    def store(self, step):
        self.send(step)
        assert self.island.await_state(WAIT_S)

    def send_until(self, step, parts):
        self.link.allow(parts * PART)
        self.send(step)
        until(self.link.is_blocked, "the cut")

    def status(self):
        return self.syncer.json("status.json")

    def wait_for_weights(self, step):
        path = self.syncer.folder / "checkpoint/MANIFEST.json"
        until(
            lambda: path.exists() and self.syncer.json(path)["global_step"] == step,
            "the checkpoint",
        )
        return self.check_weights(step)

    def check_weights(self, step):
        manifest = self.syncer.json("checkpoint/MANIFEST.json")
        saved = load_file(self.syncer.folder / "checkpoint" / manifest["fragments"][0]["name"])
        assert (manifest["global_step"], manifest["note"]) == (step, bytes([step]).hex())
        assert np.array_equal(saved["params"], state_of(step)[0])
        return manifest

    def check_state(self, step):
        state = vars(self.island.take_state())
        assert np.array_equal(state.pop("values"), state_of(step))
        rows = [(0, 0, step * BATCH)]
        assert state == {"step": step, "tokens": 10 * step, "rows": rows, "note": bytes([step])}


@pytest.fixture
def pair(tmp_path):
    made = Pair(tmp_path)
    yield made
    made.island.close()
    made.link.close()
    made.syncer.process.kill()
    made.syncer.wait()


@pytest.mark.parametrize("cut", ["island", "stop", "sigterm"])
def test_a_cut_upload_leaves_its_weights_and_the_older_whole_state(pair, cut):
    pair.store(1)
    pair.send_until(9, 1.5)
    if cut == "island":
        pair.lose_island()
    elif cut == "stop":
        assert pair.syncer.finish("--mode=now").returncode == 0
    else:
        pair.syncer.process.send_signal(signal.SIGTERM)
        pair.syncer.wait()
    pair.wait_for_weights(9)
    pair.lose_island()
    pair.restart_syncer()
    pair.join()
    pair.check_state(1)

    pair.store(5)
    pair.check_state(5)
    assert pair.island.finalize("limit", WAIT_S).global_step == 9
    assert np.array_equal(pair.weights, state_of(9)[0])
    assert pair.syncer.wait() == 0
    assert pair.check_weights(9)["cut_upload"]["state_step"] == 5


def test_the_weights_of_a_first_upload_count_until_a_whole_state_replaces_them(pair):
    pair.send_until(3, 1.5)
    pair.lose_island()
    pair.wait_for_weights(3)
    pair.restart_syncer()
    pair.join()
    assert pair.island.take_state() is None
    pair.send(3)
    pair.island.finalize("limit", WAIT_S)
    assert pair.syncer.wait() == 0
    assert "cut_upload" not in pair.check_weights(3)
    assert len(list(pair.syncer.folder.glob("checkpoint/fragment-*"))) == 1


def test_a_fleet_continues_from_the_whole_state(pair):
    pair.store(1)
    pair.send_until(9, 1.5)
    pair.lose_island()
    pair.wait_for_weights(9)
    pair.restart_syncer(exchange="gradients", wire_dtype="f32")
    island = connect(
        pair.syncer.folder, 0, pair.weights, recipe=recipe(), take_gradient=lambda out: None
    )
    assert island.wait_ready(WAIT_S).global_step == 1
    island.close()
    assert np.array_equal(pair.weights, state_of(1)[0])


def test_the_weights_of_the_last_step_are_not_trained_again(pair):
    pair.store(1)
    pair.send_until(LAST_STEP, 1.5)
    pair.wait_for_weights(LAST_STEP)
    pair.lose_island()
    pair.join()
    until(pair.island.draining, "the order to stop")
    pair.link.allow(PART / 2)
    pair.send(2)
    assert pair.island.finalize("drain", WAIT_S).global_step == LAST_STEP
    assert np.array_equal(pair.weights, state_of(LAST_STEP)[0])
    assert pair.island.poll().run_tokens == 10 * LAST_STEP


def test_an_upload_ends_although_no_connection_carries_half_of_its_weights(pair):
    pair.link.allow(0.4 * PART)
    pair.send(1)
    drops = 0
    while not pair.island.await_state(0.05):
        if pair.link.is_blocked():
            drops += 1
            assert drops < 20
            pair.link.drop()
            pair.link.allow(0.4 * PART)
    assert drops >= 7
    pair.check_state(1)


def test_a_newer_state_does_not_wait_for_the_upload_under_way(pair):
    pair.send_until(1, 0.1)
    pair.send(2)
    pair.link.allow(3.5 * PART)
    assert pair.island.await_state(WAIT_S)
    pair.check_state(2)


def test_the_status_measures_the_first_upload_while_it_is_under_way(pair):
    until(lambda: "state_upload" in pair.status(), "the layout")
    assert pair.status()["state_upload"] == {"bytes": 3 * PART, "seconds": None}
    pair.link.bytes_per_s = 3 * PART / 200
    pair.send(7)
    status = until(lambda: (now := pair.status())["state_upload"]["seconds"] and now, "a rate")
    assert status["state_upload"]["seconds"] >= 180  # The link cannot be faster.
    assert 0 < status["seats"][0]["bytes_pushed"] < PART
    assert (status["seats"][0]["local_step"], status["durable_step"]) == (7, 0)


@pytest.mark.parametrize(
    ("sent", "reach", "finishes"),
    [(0.9, 1.1, False), (0.9, 0.5, True), (0.1, 0.5, False), (0.2, 0.2, True), (0.5, 0.2, False)],
)
def test_after_a_notice_an_older_upload_is_finished_only_if_that_saves_more(sent, reach, finishes):
    assert finishing_saves_more(sent, reach, reach, parts=3) == finishes
