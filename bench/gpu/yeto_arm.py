# SPDX-License-Identifier: Apache-2.0
"""Yeto's arm: `yeto shape`, then `yeto launch`. The times are those of the run's metrics.jsonl."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from bench.gpu.arm import ARM_VARIABLE, ISLAND_RESULT, Arm, Result, Signal, read_json
from bench.gpu.inputs import yeto_program
from bench.gpu.jobs import LORA_RANK

_RUN = "bench"
_PROFILE_S = 25
_SHORT_RUN = "too short to learn"  # A warning that every run here gets.
# None of these changes a step. As with the rivals, nothing is saved while steps are timed.
_OBSERVING = (
    "--log-every", "1", "--no-island-relaunch",
    "--checkpoint-every", "3600", "--snapshot-every", "3600",
)  # fmt: skip
# The launch's YETO_PYTHON. It starts an island through learner.py, and all else as it is.
_PYTHON = """#!/bin/sh
if [ "$1 $2" = "-m yeto.learner" ] && [ "$3" != --check ]; then
    shift 2
    exec {python} -m bench.gpu.learner "$@"
fi
exec {python} "$@"
"""


def job_flags(arm: Arm) -> list[str]:
    job = arm.job
    flags: list[object] = ["--gpu", arm.island, "--model", arm.model, "--data", arm.rows]
    flags += ["--seq-len", job.seq_len, "--batch-examples", job.batch, "--epochs", 1]
    flags += {"lora": [], "qlora": ["--load-in-4bit"], "full": ["--tuning", "full"]}[job.tuning]
    if job.is_dpo:
        flags += ["--training-mode", "dpo"]
    if job.has_experts:
        flags += ["--lora-expert-r", LORA_RANK]
    if job.memory_limit_gb:
        flags += ["--memory-limit", f"{job.memory_limit_gb:g}GB"]
    if job.measures_memory:
        for saving in "--gradient-checkpointing", "--activation-offload", "--tiled-mlp":
            flags += [saving, "on"]
    return list(map(str, flags))


class Launch:
    """One run, in a home of its own, so that no earlier measurement corrects its plan."""

    def __init__(self, arm: Arm) -> None:
        self._arm = arm
        self._runs = Path(arm.work, "runs")
        python = Path(arm.work, "python")
        python.write_text(_PYTHON.format(python=shlex.quote(sys.executable)))
        python.chmod(0o755)
        os.environ.update(
            YETO_HOME=arm.work, YETO_RUNS_DIR=str(self._runs), YETO_PYTHON=str(python)
        )
        os.environ[ARM_VARIABLE] = str(arm.path)
        self._result = Result(settings=job_flags(arm)[6:])

    def run(self) -> None:
        flags = job_flags(self._arm)
        with self._arm.output("plan.json").open("w") as plan:
            shape = subprocess.Popen(
                [yeto_program(), "shape", "--offline", "-o", "json", *flags], stdout=plan
            )
        command = [yeto_program(), "launch", "--wait", "--yes", "--name", _RUN, *flags, *_OBSERVING]
        print(" ".join(command), flush=True)
        launch = subprocess.Popen(command)
        try:
            shape.wait()
            with suppress(ValueError, KeyError, TypeError):  # Its error is in the log.
                self._read_plan()
            self._follow(launch)
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            shape.kill()
            subprocess.run([yeto_program(), "down", _RUN, "--force", "--yes"], check=False)
            launch.kill()
            self._keep_files()
            self._result.save(self._arm)

    def _read_plan(self) -> None:
        plan = read_json(self._arm.output("plan.json"))
        self._result.planned_tokens_per_s = plan.get("tokens_per_s")
        terms = plan["memory"]["terms"]
        self._result.planned_bytes = (sum(terms.values()) - terms.get("runtime", 0)) * 1e9

    def _follow(self, launch: subprocess.Popen[bytes]) -> None:
        island = Path(self._arm.work, ISLAND_RESULT)
        while not island.exists():
            if launch.poll() is not None:
                self._result.error = f"yeto launch ended with {launch.returncode}"
                return
            self._arm.pause()
        self._read_steps()
        deadline = time.monotonic() + _PROFILE_S * (4 if self._arm.job.measures_memory else 1)
        while True:
            reported = Result(**read_json(island))
            self._result = replace(
                self._result, peak_bytes=reported.peak_bytes, kernels=reported.kernels,
                reserved_bytes=reported.reserved_bytes, versions=reported.versions,
                trained_parameters=reported.trained_parameters,
            )  # fmt: skip
            if reported.error is None:
                return
            if launch.poll() is not None or time.monotonic() > deadline:
                self._result.warnings.append("the profile did not finish")
                return
            self._arm.pause()

    def _read_steps(self) -> None:
        result = self._result
        lines: list[dict[str, Any]] = []
        for path in self._runs.glob(f"{_RUN}.*/islands/*/metrics.jsonl"):
            lines += map(json.loads, path.read_text().splitlines())
        steps = [line for line in lines if "event" not in line]
        totals = [0, *(line["tokens"] for line in steps)]
        result.tokens = [after - before for before, after in pairwise(totals)]
        result.seconds = [line["interval_s"] for line in steps]
        result.losses = [line["loss"] for line in steps]
        result.error = None
        result.save(self._arm)

    def _keep_files(self) -> None:
        for path in self._runs.glob(f"{_RUN}.*/islands/*/metrics.jsonl"):
            shutil.copy(path, self._arm.output("metrics.jsonl"))
        for path in self._runs.glob(f"{_RUN}.*/logs/**/*.log"):
            shutil.copy(path, self._arm.output(f"{path.parent.name}.{path.name}"))
            lines = path.read_text(errors="replace").splitlines()
            warnings = (line.partition(" warning: ")[2] for line in lines)
            self._result.warnings += [one for one in warnings if one and _SHORT_RUN not in one]


def main() -> None:
    arm = Arm.read(sys.argv[1])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped by the benchmark"))
    arm.send(Signal.IMPORTED)
    arm.wait_for(Signal.INPUTS)
    Launch(arm).run()


if __name__ == "__main__":
    main()
