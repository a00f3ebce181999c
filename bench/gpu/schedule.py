# SPDX-License-Identifier: Apache-2.0
"""Runs the rounds. While the arms of one load and compile, the next round's models are written and
its arms import their libraries. Then each arm is timed while all the others are idle."""

from __future__ import annotations

import os
import shutil
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from bench.gpu import inputs, report
from bench.gpu.arm import POLL_S, Arm, Result, Signal
from bench.gpu.jobs import Mode
from bench.gpu.processes import ArmProcess, Child

_MODEL_BYTES_MAX = 22e9  # The next round's models are written early only if the disk has this much.


@dataclass(frozen=True)
class Settings:
    mode: Mode
    gpu: str  # Its name.
    seed: int
    out: Path
    work: Path
    deadline: float  # By `time.monotonic`.
    arm_seconds: float  # For an arm's start, and again for its steps.
    environments: Mapping[str, Mapping[str, str]]  # By the arm's name.


@dataclass
class Round:
    arms: Sequence[Arm]
    processes: list[ArmProcess] = field(default_factory=list)
    writers: dict[str, Child] = field(default_factory=dict)  # By the model's folder.
    has_rows: bool = False


class Schedule:
    def __init__(self, rounds: Sequence[Sequence[Arm]], settings: Settings) -> None:
        self._rounds = [Round(arms) for arms in rounds]
        self._settings = settings
        self._start = time.monotonic()
        self._results: dict[str, dict[str, Result]] = defaultdict(dict)
        self._written: set[str] = set()
        self.failures: list[str] = []

    def run(self) -> None:
        try:
            for index, current in enumerate(self._rounds):
                if time.monotonic() < self._settings.deadline:
                    self._run_round(current, self._rounds[index + 1 :])
                else:
                    self._say(f"no time is left for {', '.join(_job_names(current))}")
        finally:
            children = [
                child for one in self._rounds for child in (*one.processes, *one.writers.values())
            ]
            for child in children:
                child.ask_to_stop()
            for child in children:
                child.stop()

    def _run_round(self, current: Round, later: Sequence[Round]) -> None:
        self._say(f"starting {', '.join(_job_names(current))}")
        self._start_processes(current)
        self._write_rows(current)
        for process in current.processes:
            process.arm.send(Signal.LOAD)
            if self._settings.mode == "smoke":
                process.arm.send(Signal.TIME)
        has_disk = shutil.disk_usage(self._settings.work).free > _MODEL_BYTES_MAX
        if later and has_disk and self._settings.mode == "measure":
            self._start_processes(later[0])
            self._write_rows(later[0])
            self._wait_for(later[0].processes, Signal.IMPORTED)
        if self._settings.mode == "smoke":
            self._collect(current.processes)
        else:
            self._time_one_by_one(current.processes)
        needed = {arm.model for one in later for arm in one.arms}
        for model in {arm.model for arm in current.arms} - needed:
            shutil.rmtree(model, ignore_errors=True)

    def _start_processes(self, current: Round) -> None:
        if current.processes:
            return
        settings = self._settings
        for arm in current.arms:
            if arm.model not in self._written:
                self._written.add(arm.model)
                words = "inputs", settings.mode, arm.job.name, arm.model
                log = settings.out / f"{Path(arm.model).name}.log"
                current.writers[arm.model] = Child(words, log, settings.work, os.environ)
            current.processes.append(ArmProcess(arm, settings.environments[arm.name]))

    def _write_rows(self, current: Round) -> None:
        """An arm whose inputs cannot be written fails when it looks for them."""

        def write(arm: Arm) -> None:
            writer = current.writers.get(arm.model)
            if writer and not self._wait(lambda: writer.exit_code is not None):
                writer.stop()
            try:
                inputs.write_rows(arm, self._settings.seed)
            except RuntimeError as error:
                self._say(f"{arm.job.name} has no inputs: {error}")
            for one in current.arms:
                if one.job == arm.job:
                    one.send(Signal.INPUTS)

        if not current.has_rows:
            current.has_rows = True
            with ThreadPoolExecutor(len(current.arms)) as pool:
                list(pool.map(write, {arm.job: arm for arm in current.arms}.values()))

    def _time_one_by_one(self, processes: Sequence[ArmProcess]) -> None:
        self._wait_for(processes, Signal.READY)
        ready = [one for one in processes if one.arm.has(Signal.READY)]
        for process in processes:
            if process not in ready:
                self._finish(process)
        self._say("timing")
        for process in ready:
            if time.monotonic() < self._settings.deadline:
                process.arm.send(Signal.TIME)
            self._collect([process])

    def _collect(self, processes: Sequence[ArmProcess]) -> None:
        """Reports each as soon as it ends."""
        running = list(processes)

        def have_ended() -> bool:
            for process in [one for one in running if one.exit_code is not None]:
                running.remove(process)
                self._finish(process)
            return not running

        self._wait(have_ended)
        for process in running:
            process.ask_to_stop()
        for process in running:
            self._finish(process)

    def _wait_for(self, processes: Sequence[ArmProcess], signal: Signal) -> None:
        self._wait(lambda: all(one.has_reached(signal) for one in processes))

    def _wait(self, is_done: Callable[[], bool]) -> bool:
        """False if the time runs out first."""
        end = min(self._settings.deadline, time.monotonic() + self._settings.arm_seconds)
        while not is_done():
            if time.monotonic() > end:
                return False
            time.sleep(POLL_S)
        return True

    def _finish(self, process: ArmProcess) -> None:
        arm, job, settings = process.arm, process.arm.job, self._settings
        results = self._results[job.name]
        result = results[arm.name] = process.finish()
        self._say(f"{arm.title}: {report.describe(job, result)}")
        if result.error and not result.is_unsupported:
            self.failures.append(arm.title)
        if len(results) < sum(one.job == job for each in self._rounds for one in each.arms):
            return
        for problem in report.disagreements(results):
            self._say(f"{job.name}: FAILED: {problem}")
            self.failures.append(job.name)
        if settings.mode == "measure" and (line := report.figure_line(job, results, settings.gpu)):
            print(line, flush=True)
            with (settings.out / "figures.jsonl").open("a") as file:
                print(line, file=file)

    def _say(self, text: str) -> None:
        line = f"{time.monotonic() - self._start:4.0f} s  {text}"
        print(line, flush=True)
        with (self._settings.out / "summary.txt").open("a") as file:
            print(line, file=file)


def _job_names(current: Round) -> list[str]:
    return list(dict.fromkeys(arm.job.name for arm in current.arms))
