# SPDX-License-Identifier: Apache-2.0
"""The trainer of Yeto's arm. It is the PyTorch backend's, except that it waits for its turn on the
GPU and profiles the last step. The timed steps run unchanged."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from bench.gpu import device
from bench.gpu.arm import ARM_VARIABLE, ISLAND_RESULT, Arm, Result, Signal, write_json
from yeto.backends.torch.trainer import TorchTrainer
from yeto.learner.batches import Step
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.learner.trainer import StepResult


class BenchmarkTrainer(TorchTrainer):
    def __init__(self, options: Options, ranks: Ranks) -> None:
        self._arm = Arm.read(os.environ[ARM_VARIABLE])
        self._steps_done = 0
        self.import_libraries(options)
        self._arm.wait_for(Signal.LOAD)
        device.limit_memory(self._arm)
        super().__init__(options, ranks)

    def prepare(self, emit: Callable[[dict[str, Any]], None]) -> None:
        self.base_digest.result()  # Hashing the weights would disturb another arm's timed steps.
        device.wait_for_turn(self._arm)
        super().prepare(emit)

    def step(self, batch: Step, lr: float) -> StepResult:
        self._steps_done += 1
        if self._steps_done < self._arm.job.steps:
            return super().step(batch, lr)
        result = Result(trained_parameters=sum(one.numel() for one in self.parameters().tensors))
        self._report(result)
        with device.profiled(self._arm, result):
            super().step(batch, lr)
        result.error = None
        self._report(result)
        while True:  # The arm ends the run. Saving its result would keep the GPU from the next.
            self._arm.pause()

    def _report(self, result: Result) -> None:
        device.record_memory_and_versions(self._arm, result)
        write_json(Path(self._arm.work, ISLAND_RESULT), asdict(result))


TRAINER = BenchmarkTrainer
