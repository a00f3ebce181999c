# SPDX-License-Identifier: Apache-2.0
"""The Megatron-Core `Trainer`. Optimizer, snapshots and saving are the PyTorch backend's, and work
on tensors with Hugging Face names. This file imports Megatron-Core only in order to train."""

import logging
import os
import warnings
from collections.abc import Callable, Iterable
from dataclasses import replace
from importlib import import_module
from itertools import islice
from typing import Any

import torch

from yeto.backends.megatron.check import check
from yeto.backends.megatron.layout import SUPPORTS
from yeto.backends.megatron.task import PipelineLoss
from yeto.backends.torch import state
from yeto.backends.torch.autoscale import MicroBatches
from yeto.backends.torch.cuda import OutOfMemoryErrors
from yeto.backends.torch.memory import Memory
from yeto.backends.torch.optimizer import Optimizer
from yeto.backends.torch.task import MicroBatch
from yeto.backends.torch.trainer import TorchTrainer, TorchTrainerBase
from yeto.errors import YetoError, first_line
from yeto.learner.batches import Step, mean_loss
from yeto.learner.options import Options
from yeto.learner.process.memory_level import memory_level, reduced
from yeto.learner.ranks import Ranks
from yeto.learner.trainer import StepResult

_EVALUATED_TOGETHER = 8  # Micro-batches of a data rank that fill the pipeline.


def configure_megatron(options: Options) -> None:
    """Call it before a device is used."""
    if options.tensor_parallel > 1:  # Megatron orders its transfers before its kernels by this.
        os.environ.setdefault("CUDA_DEVICE_MAX_CONNECTIONS", "1")
    if options.deterministic:
        os.environ["NVTE_ALLOW_NONDETERMINISTIC_ALGO"] = "0"
    # Megatron compiles some functions. On a machine without a compiler they then run as they are.
    import_module("torch._dynamo").config.suppress_errors = True
    warnings.filterwarnings("ignore", module=r"megatron\.")  # The log names the layers in use.
    # It would tell users to migrate from GPTModel, which Yeto builds for them.
    logging.getLogger("megatron.core.models.gpt.gpt_model").setLevel(logging.ERROR)


def _find_task(options: Options) -> Any:
    return import_module(f"yeto.tasks.{options.task}.megatron").TASK


class _PipelineOptimizer(Optimizer):
    def __init__(self, task: Any, options: Options, ranks: Ranks) -> None:
        super().__init__(task.model, task.loss, options, ranks)
        self._pipeline: PipelineLoss = task.loss
        self._stage = task.stage
        self._gradients = task.stage.masters or self._gradients

    def accumulate(self, batches: Iterable[MicroBatch]) -> None:
        self._stage.publish()
        self._gradients.clear()
        self._pipeline.scale_gradients(self.scale.value)
        self._gradients.add_loss(self._pipeline.run(list(batches), train=True))


class MegatronTrainerBase(TorchTrainerBase[Any]):
    """For supervised training and RL. The task has a `stage`, and its loss is a `PipelineLoss`."""

    def _load(self, options: Options, ranks: Ranks, *task: Any) -> None:
        try:
            with OutOfMemoryErrors():
                super()._load(options, ranks, *task)
        except torch.OutOfMemoryError as error:
            what, hint = "out of memory while loading the model", "split it over more GPUs"
            raise YetoError("E_CONFLICT", what, first_line(error), hint) from error

    def prepare(self, emit: Callable[[dict[str, Any]], None]) -> None:
        options, model, ranks = self._options, self._model, self._ranks
        self._optimizer = _PipelineOptimizer(self._task, options, ranks)
        self._memory = Memory(options, self.base.config, model.device, model.dtype)
        # Expert-parallel ranks have different data, but must make equally many passes.
        self._passes = MicroBatches(
            self._find_micro_batch_size(emit), self._task.collate, together=True
        )
        state.seed_generators(options.seed, options.seat or 0, ranks.rank)

    def step_metrics(self, tokens_per_s: float) -> dict[str, Any]:
        """Without the speed that later plans would take for that of a PyTorch island."""
        metrics = super().step_metrics(tokens_per_s)
        return {key: value for key, value in metrics.items() if key not in ("work", "tflops")}

    def _find_micro_batch_size(self, emit: Callable[[dict[str, Any]], None]) -> int:
        """The ranks cannot repeat a pass that runs out of memory, so no larger size is tried."""
        return reduced(self._options.micro_batch_size or 1)


class MegatronTrainer(MegatronTrainerBase, TorchTrainer):
    supports = dict(SUPPORTS)
    splits_evaluation = False  # `evaluate` splits the batches over the data-parallel ranks.

    @classmethod
    def import_libraries(cls, options: Options) -> None:
        super().import_libraries(options)
        if not options.check:
            configure_megatron(options)
            _find_task(options)

    @classmethod
    def check(cls, options: Options) -> dict[str, Any]:
        return check(options)

    def __init__(self, options: Options, ranks: Ranks) -> None:
        task = _find_task(options)
        self._load(options, ranks, task.fetch, task)
        self.data = self._task.data

    def step(self, batch: Step, lr: float) -> StepResult:
        data_ranks = self._task.stage.data_ranks
        if memory_level() and self._packs:
            tokens = reduced(self.data.training.options.seq_len)
            batch = replace(batch, bins=self._text.in_passes(batch.bins, tokens, data_ranks.size))
        return self._passes.step(self._optimizer, batch, data_ranks, lr)[0]

    accumulate = TorchTrainer.accumulate  # It suits this `step` too; see `supports_gradients`.

    def evaluate(self, batches: Iterable[Step]) -> float:
        return mean_loss(batches, self.example_losses)

    def example_losses(self, batches: Iterable[Step]) -> list[list[float]]:
        stage, remaining = self._task.stage, iter(batches)
        rank, size = stage.data_ranks.rank, stage.data_ranks.size
        losses: dict[int, list[float]] = {}  # By the number of the batch.
        done = 0
        stage.publish()
        while some := list(islice(remaining, _EVALUATED_TOGETHER * size)):
            own = [self._task.collate(batch.bins) for batch in some[rank::size]]
            if len(own) < len(some[::size]):
                own.append(self._task.collate(some[0].bins[:1]).without_targets())
            numbers = range(done + rank, done + len(some), size)
            losses |= zip(numbers, self._task.loss.example_losses(own), strict=False)
            done += len(some)
        losses = {n: one for part in self._ranks.gather(losses) for n, one in part.items()}
        return [losses[number] for number in range(done)]


TRAINER = MegatronTrainer
