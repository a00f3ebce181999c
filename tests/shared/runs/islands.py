# SPDX-License-Identifier: Apache-2.0
"""Launches runs of real processes on a tiny model, and reads their run folders."""

import hashlib
import json
import math
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from shared import warm_start
from shared.models.chat_fixtures import make_model, talk, write_rows
from shared.runs.backend import NUMPY, numpy_only_path
from shared.runs.cli_fakes import LIMIT_S, until

EXCHANGES = {
    # As for users: none for one island. Several take gradients, or with NumPy weights.
    "auto": (),
    "gradients": ("--exchange=gradients",),
    # Short rounds of small steps. With --fragments, even one island exchanges weights.
    "weights": (
        "--fragments=4", "--sync-interval-steps=4", "--micro-batch-size=2", "--grad-accum=1",
    ),
}  # fmt: skip


class Islands:
    """`yeto` with a home of its own and the real learner, by default on the NumPy backend."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.home = folder / "home"
        self.env = dict(os.environ, YETO_HOME=str(self.home), TOKENIZERS_PARALLELISM="false")
        self.env.pop("YETO_RUNS_DIR", None)
        self.env["PYTHONPATH"] = numpy_only_path()
        self.backend: tuple[str, ...] = NUMPY
        self.program = os.environ["YETO_BIN"]
        self.launched = 0
        self.model = make_model(folder / "model")
        rows = [talk(f"Question {i}?", f"Answer number {i}, said in full.") for i in range(48)]
        self.rows = write_rows(folder / "rows.jsonl", rows)
        self.heldout = write_rows(folder / "heldout.jsonl", [talk("Question 7?", "Answer 7.")] * 2)

    def use_torch(self) -> None:
        """For tests that are about PyTorch or need a feature that only its backend has."""
        self.env["PYTHONPATH"] = warm_start.python_path()
        self.backend = ()

    def __call__(self, *args: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [self.program, *args],
            env=self.env,
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
        )

    def launch(
        self,
        name: str,
        islands: int | str,
        *flags: str,
        output: str | None = None,
        exchange: str = "auto",
    ) -> "RunOf":
        """`islands`: so many on this machine, or a fleet. `output`: a place far away."""
        fleet = islands if isinstance(islands, str) else f"{islands}*local:1xcpu"
        self.launched += 1
        folder = self.folder / f"out-{self.launched}"
        done = self(
            "launch", "--gpu", fleet, "--cluster-prefix", name,
            "--model", str(self.model), "--data", str(self.rows), "--val-data", str(self.heldout),
            "--output", output or str(folder), "--seq-len", "128", "--lora-r", "4",
            *EXCHANGES[exchange], *self.backend, *flags,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return RunOf(self, name, folder)


class RunOf:
    def __init__(self, islands: Islands, name: str, output: Path) -> None:
        self.islands = islands
        self.name = name
        self.folder = (islands.home / "runs" / name).resolve()
        self.output = output

    def json(self, file: str) -> dict[str, Any]:
        try:
            return json.loads((self.folder / file).read_text())
        except (OSError, ValueError):
            return {}

    def status(self) -> dict[str, Any]:
        done = self.islands("status", self.name, "-o", "json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def island(self, seat: int) -> dict[str, Any]:
        return next(row for row in self.status()["islands"] if row["id"] == seat)

    def step(self) -> int:
        return self.json("status.json").get("global_step") or 0

    def tape(self, event: str) -> list[dict[str, Any]]:
        lines = (self.folder / "events" / "syncer.jsonl").read_text().split("\n")[:-1]
        return [row for row in map(json.loads, lines) if row["event"] == event]

    def positions(self, what: str) -> list[tuple[int, int, int]]:
        """(epoch, position, seat) of the tape's data events of one kind, in that order."""
        return sorted(
            (row["epoch"], row["first"] + index, row["seat"])
            for row in self.tape("data")
            if row["what"] == what
            for index in range(row["count"])
        )

    def wait_for_step(self, step: int) -> None:
        self.until_trained(lambda: self.step() >= step, f"global step {step}")

    def until_trained(self, condition: Any, what: str) -> None:
        """Gives up soon after the run has failed. A resumed run shows its old state at first."""
        failed_since = math.inf

        def is_reached() -> bool:
            nonlocal failed_since
            now, has_failed = time.monotonic(), self.json("state.json").get("state") == "FAILED"
            failed_since = min(failed_since, now) if has_failed else math.inf
            assert now - failed_since < 60, f"the run has failed before {what}"
            return condition()

        self.until(is_reached, what)

    def wait_for_end(self) -> dict[str, Any]:
        ended = ("SUCCEEDED", "STOPPED", "FAILED", "DOWN")
        return self.until(lambda: (s := self.status())["state"] in ended and s, "the end", 1.0)

    def expect_end(self, state: str, code: int = 0) -> None:
        end = self.wait_for_end()
        assert (end["state"], end["exit"]) == (state, code), self.islands("logs", self.name).stdout

    def until(self, condition: Any, what: str, pause_max_s: float = 0.25) -> Any:
        try:
            return until(condition, what, LIMIT_S, pause_max_s)
        except AssertionError as failure:
            logs = self.islands("logs", self.name, "--stream", "all", "--tail", "60").stdout
            raise AssertionError(f"{failure}\n{self.json('status.json')}\n{logs}") from None

    def digest(self, seat: int) -> str:
        weights = self.folder / "islands" / str(seat) / "adapter" / "adapter_model.safetensors"
        return hashlib.sha256(weights.read_bytes()).hexdigest()

    def expect_balanced_ledger(self) -> None:
        ledger = self.json("status.json")["ledger"]
        assert ledger["pushed"] == ledger["merged"] + ledger["dropped"] + ledger["waiting"]
        assert ledger["waiting"] == 0

    def expect_honest_books(self) -> None:
        """Ledger, versions and rounds of the tape agree."""
        self.expect_balanced_ledger()
        last: dict[int, tuple[int, int]] = {}
        for row in self.tape("round"):
            if not row["committed"]:
                continue
            # Only the last sweep merges late work alone: no later round could take it.
            assert row["responded"] or (row["sweep"] and row["carried"]), row
            term, version = last.get(row["fragment"], (1, 0))
            # A killed syncer may repeat a commit in its next term, or have made one durable
            # without having written its line.
            steps = (0, 1, 2) if row["term"] != term else (1,)
            assert row["version"] - version in steps, row
            last[row["fragment"]] = (row["term"], row["version"])


@pytest.fixture
def islands(tmp_path: Path) -> Iterator[Islands]:
    made = Islands(tmp_path)
    yield made
    runs = made.home / "runs"
    for link in runs.iterdir() if runs.exists() else ():
        if link.is_symlink():
            made("down", link.name, "--timeout", "30")
