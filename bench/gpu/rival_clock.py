# SPDX-License-Identifier: Apache-2.0
"""Times the steps of a Transformers trainer, without making the CPU wait for the GPU."""

from __future__ import annotations

import time
from contextlib import ExitStack
from itertools import pairwise
from typing import Any

import torch
from transformers import TrainerCallback

from bench.gpu import device
from bench.gpu.arm import Arm, Result


class Clock(TrainerCallback):
    """The first `unmeasured` steps run beside other arms, and leave the weights as they are. The
    job's warm-up and timed steps follow. One more, if there is one, is profiled."""

    def __init__(self, arm: Arm, result: Result, unmeasured: int) -> None:
        self._arm = arm
        self._result = result
        self._first = unmeasured
        self._end = unmeasured + len(result.tokens)
        self._marks: list[Any] = []
        self._losses: list[list[torch.Tensor]] = []
        self._profile = ExitStack()

    def attach(self, trainer: Any) -> None:
        training_step = trainer.training_step

        def keep_loss(*arguments: Any, **options: Any) -> torch.Tensor:
            loss = training_step(*arguments, **options)
            self._losses[-1].append(loss.detach().clone())
            return loss

        trainer.training_step = keep_loss
        trainer.add_callback(self)

    def on_step_begin(self, _args: Any, state: Any, _control: Any, **parts: Any) -> None:
        self._losses.append([])
        if state.global_step < self._first:
            for group in parts["optimizer"].param_groups:
                group["lr"] = 0.0  # The scheduler sets it again after the step.

    def on_step_end(self, _args: Any, state: Any, _control: Any, **parts: Any) -> None:
        done = state.global_step
        print(f"{time.strftime('%X')} step {done} has ended", flush=True)
        if done == self._first:
            device.wait_for_turn(self._arm)
        if self._first <= done <= self._end:
            self._mark()
        if done == self._end:
            self._record(parts["model"])
        if done == self._end < state.max_steps:
            self._profile.enter_context(device.profiled(self._arm, self._result))
        elif done > self._end:
            self._profile.close()

    def _mark(self) -> None:
        if self._arm.on_gpu:
            self._marks.append(torch.cuda.Event(enable_timing=True))
            self._marks[-1].record()
        else:
            self._marks.append(time.perf_counter())

    def _record(self, model: torch.nn.Module) -> None:
        result, pairs = self._result, pairwise(self._marks)
        if self._arm.on_gpu:
            torch.cuda.synchronize()
            result.seconds = [start.elapsed_time(end) / 1e3 for start, end in pairs]
        else:
            result.seconds = [end - start for start, end in pairs]
        result.losses = [sum(map(float, step)) for step in self._losses[self._first :]]
        layers = [one for one in model.modules() if type(one).__name__.endswith("DecoderLayer")]
        recomputed = sum(bool(getattr(one, "gradient_checkpointing", False)) for one in layers)
        result.settings.append(f"{recomputed} of {len(layers)} layers recomputed")
        device.record_memory_and_versions(self._arm, result)
        result.error = None
        result.save(self._arm)
