# SPDX-License-Identifier: Apache-2.0
"""An arm is one trainer on one job, in processes of its own. This module has what it is given,
what it reports, and the files by which it takes turns on the GPU."""

from __future__ import annotations

import json
import os
import time
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any

from bench.gpu.jobs import Job

POLL_S = 0.05
ARM_VARIABLE = "YETO_BENCH_ARM"  # Tells Yeto's island the path of its arm.
ISLAND_RESULT = "island.json"  # What only that island can measure, in the arm's scratch folder.


class Signal(StrEnum):
    IMPORTED = "imported"  # From the arm.
    INPUTS = "inputs"  # To it: the model and the rows exist.
    LOAD = "load"  # To it: the GPU may be used beside others.
    READY = "ready"  # From it: it is idle, and holds little more than its weights.
    TIME = "time"  # To it: nobody else uses the GPU.


@dataclass(frozen=True)
class Example:
    """A row or a pair, as token ids. Only the answers count in the loss."""

    sequences: list[list[int]]  # One, or the chosen and the rejected.
    labels: list[list[int]]  # -100 where a token is not trained.

    @property
    def tokens(self) -> int:
        return sum(map(len, self.sequences))


@dataclass(frozen=True)
class Arm:
    name: str
    job: Job
    island: str  # As for --gpu.
    model: str
    rows: str
    work: str  # A scratch folder.
    out: str  # The folder of the job's results.
    benchmark_pid: int

    @classmethod
    def read(cls, path: str) -> Arm:
        values = json.loads(Path(path).read_text())
        return cls(**values | {"job": Job(**values["job"])})

    def write(self) -> Path:
        self.path.parent.mkdir(parents=True, exist_ok=True)
        return write_json(self.path, asdict(self))

    @property
    def path(self) -> Path:
        return Path(self.work, "arm.json")

    @property
    def title(self) -> str:
        return f"{self.job.name}/{self.name}"

    @property
    def on_gpu(self) -> bool:
        return not self.island.endswith("cpu")

    @property
    def steps_file(self) -> Path:
        return Path(self.rows).with_suffix(".steps.json")

    def steps(self) -> list[list[Example]]:
        """The examples of each step, in Yeto's order."""
        return [[Example(**one) for one in step] for step in read_json(self.steps_file)]

    def output(self, suffix: str) -> Path:
        return Path(self.out, f"{self.name}.{suffix}")

    def send(self, signal: Signal) -> None:
        Path(self.work, signal).touch()

    def has(self, signal: Signal) -> bool:
        return Path(self.work, signal).exists()

    def wait_for(self, signal: Signal) -> None:
        while not self.has(signal):
            self.pause()

    def pause(self) -> None:
        """Raises ProcessLookupError if the benchmark has ended, so that no arm outlives it."""
        os.kill(self.benchmark_pid, 0)
        time.sleep(POLL_S)


@dataclass
class Result:
    """The lists have an entry for each step, from the first warm-up step on."""

    error: str | None = "it did not finish"
    is_unsupported: bool = False  # The error is a known limit of this machine's libraries.
    tokens: list[int] = field(default_factory=list)
    seconds: list[float] = field(default_factory=list)
    losses: list[float] = field(default_factory=list)
    peak_bytes: int | None = None  # Allocated by PyTorch during the steps.
    reserved_bytes: int | None = None
    trained_parameters: int | None = None
    kernels: dict[str, str] = field(default_factory=dict)  # What the profile shows.
    planned_tokens_per_s: float | None = None  # By `yeto shape`.
    planned_bytes: float | None = None  # Of tensors, without the runtime and the safety margin.
    settings: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    versions: dict[str, str] = field(default_factory=dict)

    @classmethod
    def of(cls, arm: Arm) -> Result:
        path = arm.output("json")
        return cls(**read_json(path)) if path.exists() else cls()

    def save(self, arm: Arm) -> None:
        write_json(arm.output("json"), asdict(self))


def read_json(path: Path) -> Any:
    return json.loads(path.read_text())


def write_json(path: Path, value: object) -> Path:
    """A reader never sees a part of it."""
    partial = path.with_name(f"{path.name}.{os.getpid()}")
    partial.write_text(json.dumps(value) + "\n")
    return partial.replace(path)
