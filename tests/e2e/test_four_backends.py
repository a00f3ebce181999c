# SPDX-License-Identifier: Apache-2.0
"""One run of four kinds of islands learns what four PyTorch islands learn, though each is killed.

Real processes: PyTorch on the CPU, MLX, Megatron-Core with two ranks, and the stand-in NPU. Their
speeds here say nothing about real hardware, but would decide how the work is shared. So the test
pauses an island that gets ahead, in both runs.
"""

import contextlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import engine_envs
import pytest

sys.path.insert(0, str(Path(__file__).resolve().parent))

from test_islands import Islands, RunOf, islands, talk, write_rows  # noqa: E402
from test_numpy_backend import events  # noqa: E402

from yeto.learner.checkpointer import APART_S  # noqa: E402

assert islands  # a fixture

FLEET = (
    "local:1xcpu,local:1xcpu[backend=mlx],local:2xcpu[backend=megatron,ranks=2,tp=2],local:1x910b"
)
SEATS, STEPS, FIRST_STEPS = range(4), 64, 8
LIMIT_S = 600  # Five processes import their frameworks.
# Outer momentum would make the result depend on when rounds happen, by as much as the tolerance.
FLAGS = (
    f"--roster fixed --data-sharding static --outer direct --local-steps {STEPS} --dtype fp32 "
    "--batch-tokens 200 --inner-lr 0.003 --eval-every 0 --snapshot-every 1 --lease-ms 600000 "
    "--controller-poll 1"
).split()


class Pacer:
    """Keeps the islands of a run at the same step."""

    def __init__(self, run: RunOf) -> None:
        self.run = run
        self.pids = {seat: run.until(lambda s=seat: run.island(s)["pid"], "pid") for seat in SEATS}

    def snapshots(self, seat):
        return self.run.folder / "islands" / str(seat) / "snapshots"

    def step(self, seat):
        with contextlib.suppress(FileNotFoundError, IndexError):
            return int((self.snapshots(seat) / "last-step").read_text().split()[0])
        return 0

    def send(self, seat, number):
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pids[seat], number)

    def until(self, condition, what):
        end = time.monotonic() + LIMIT_S

        def paced():  # One call, because islands would run ahead in the pauses between calls.
            while time.monotonic() < end:
                steps = [self.step(seat) for seat in SEATS]
                for seat, step in enumerate(steps):
                    self.send(seat, signal.SIGSTOP if step > min(steps) + 1 else signal.SIGCONT)
                time.sleep(0.01)
                if condition():
                    return True
            return False

        self.run.until(paced, what)

    def to_step(self, step):
        self.until(lambda: min(map(self.step, SEATS)) >= step, f"step {step}")

    def send_all(self, number):
        for seat in SEATS:
            self.send(seat, number)

    def kill_each(self):
        """Kills the islands in turn. Returns the steps from which they have resumed.

        The others are paused, because steps after a snapshot are trained twice and lower the loss.
        """
        saved = "step-" + "?" * 9
        self.until(lambda: all(any(self.snapshots(s).glob(saved)) for s in SEATS), "snapshots")
        for seat in SEATS:
            self.send_all(signal.SIGSTOP)
            os.kill(self.pids[seat], signal.SIGKILL)
            self.run.until(lambda s=seat: events(self.run, s, "resume"), f"island {seat} resumes")
            self.pids[seat] = self.run.island(seat)["pid"]
        return [events(self.run, seat, "resume")[0]["from_step"] for seat in SEATS]

    def finish(self):
        """The summary of the run."""
        for step in range(FIRST_STEPS, STEPS + 1, FIRST_STEPS):
            self.to_step(step)
        self.send_all(signal.SIGCONT)
        self.run.expect_end("SUCCEEDED")
        self.run.expect_honest_books()
        assert len({self.run.digest(seat) for seat in SEATS}) == 1
        return json.loads((self.run.output / "summary.json").read_text())


def sums(pairs):
    return [talk(f"What is {a} + {b}?", f"The sum of {a} and {b} is {a + b}.") for a, b in pairs]


def test_four_backends_end_equal_and_learn_what_torch_learns(
    islands: Islands, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("test_islands.LIMIT_S", LIMIT_S)
    islands.use_torch()
    # Any other interval is converted to seconds by the step time, which pauses and kills distort.
    islands.interval = 0
    pairs = [(a, b) for a in range(20) for b in range(20)]
    write_rows(islands.rows, sums(pair for index, pair in enumerate(pairs) if index % 13))
    write_rows(islands.heldout, sums(pairs[::13]))
    plain, npu = dict(islands.env), engine_envs.LISTS / "npu_shims"
    islands.env["PYTHONPATH"] = f"{npu}{os.pathsep}{engine_envs.megatron_path()}"
    islands.env["PATH"] = f"{npu / 'bin'}{os.pathsep}{plain['PATH']}"
    mixed = Pacer(islands.launch("mixed", FLEET, *FLAGS))
    mixed.to_step(FIRST_STEPS)

    # While the other run trains, a snapshot becomes due on each island.
    mixed.send_all(signal.SIGSTOP)
    due, islands.env = time.monotonic() + APART_S, plain
    expected = Pacer(islands.launch("torch", len(SEATS), *FLAGS)).finish()
    time.sleep(max(0, due - time.monotonic()))

    assert min(mixed.kill_each()) > 0
    found = mixed.finish()
    assert [island["restarts"] for island in found["islands"]] == [1] * len(SEATS)
    shares = [one for row in mixed.run.tape("round") for one in row["weights"]]
    totals = [sum(one["weight"] for one in shares if one["seat"] == seat) for seat in SEATS]
    assert min(totals) > sum(totals) / 8, "each island has at least half of an equal share"
    before, after = expected["heldout_loss_before"], expected["heldout_loss_after"]
    print(f"held-out loss {before} -> {after} with torch, {found['heldout_loss_after']} mixed")
    assert after < 0.97 * before
    assert abs(found["heldout_loss_after"] / after - 1) < 0.005
