# SPDX-License-Identifier: Apache-2.0
"""Writes snapshots, and runs islands that resume from them."""

import hashlib
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from shared.training.scripted_island import metrics_of
from yeto.learner.cli import main
from yeto.learner.snapshots.snapshot import State, Writer, newest
from yeto.learner.training.loop import TrainingLoop

KILLED = -signal.SIGKILL


def forked(work: Callable[[], int]) -> int:
    """The exit code of `work` in a process of its own, negative for a signal; output is kept in
    the test's log."""
    sys.stdout.flush()
    pid = os.fork()
    if pid == 0:
        code = 1
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(300)  # A child that hangs must not outlive the test.
        try:
            code = work()
        finally:
            sys.stdout.flush()
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def state(step: int, value: float = 1.0) -> State:
    tensors = {"params-0.safetensors": {"a": torch.full((3, 2), value), "b": torch.tensor(step)}}
    return State(step, 10 * step, tensors, {"steps": step}, {"boundary.bin": b"\x01\x02"})


def write(writer: Writer, *steps: int) -> None:
    for step in steps:
        writer.take(state(step, float(step)))
        assert writer.wait()


def island(line: list[str], *, kill: int = 0, life: int = 0, end: int = 0, keep: int = 1) -> int:
    """An island that takes a snapshot every `keep` steps. After step `kill`, or `life` steps of its
    own, it is killed; after step `end` it gets a TERM."""

    def work() -> int:
        honest, begun = TrainingLoop._between_steps, [-1]

        def heed(self: TrainingLoop, *rest: Any, **named: Any) -> None:
            steps = self._state.counts.steps
            begun[0] = steps if begun[0] < 0 else begun[0]
            if (steps and steps == kill) or (life and steps == begun[0] + life):
                os.kill(os.getpid(), signal.SIGKILL)
            if steps and steps == end:
                os.kill(os.getpid(), signal.SIGTERM)
            honest(self, *rest, **named)
            if steps and steps % keep == 0:
                self._exchange.save()
                self._parts.checkpointer.finish()
                assert self._parts.checkpointer.copied(60)

        TrainingLoop._between_steps = heed  # type: ignore[method-assign,assignment]
        return main(line)

    return forked(work)


def losses(out: Path) -> dict[int, float]:
    """The newest loss of each step."""
    return {row["step"]: row["loss"] for row in metrics_of(out) if "event" not in row}


def last_digests(out: Path) -> dict[str, str]:
    """Of parameters, moments and generators in the newest snapshot, and of the adapter."""
    found, _ = newest(out / "snapshots")
    assert found is not None
    digests = {name: entry["sha256"] for name, entry in found.manifest["files"].items()}
    del digests["state.json"]  # it has times
    (saved,) = [*out.glob("adapter/*.safetensors"), *out.glob("model/*.safetensors")]
    return {**digests, "saved": hashlib.sha256(saved.read_bytes()).hexdigest()}


def counts(out: Path) -> dict[str, Any]:
    found, _ = newest(out / "snapshots")
    assert found is not None
    facts = found.load().facts
    return {name: facts[name] for name in ("steps", "tokens", "targets", "cursor", "schedule")}
