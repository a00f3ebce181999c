# SPDX-License-Identifier: Apache-2.0
"""The PyTorch `Trainer`: optimizer, micro-batches, ranks and devices around a `Task`."""

from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Generic, TypeVar

import numpy as np
import torch

from yeto.backends.torch import distributed, state
from yeto.backends.torch._gradient_transfers import GradientTransfers
from yeto.backends.torch.autoscale import MicroBatches
from yeto.backends.torch.devices import DEVICES, check_kernels, device_kind
from yeto.backends.torch.memory import Memory, island_optimizer, memory_needed
from yeto.backends.torch.model import TrainableModel
from yeto.backends.torch.offload import restore
from yeto.backends.torch.optimizer import Optimizer, tensor_roles
from yeto.backends.torch.shard import gather_rows
from yeto.backends.torch.task import Loss, MicroBatch, Task, TaskBase, find_task, tally_of
from yeto.learner.base import BaseFolder
from yeto.learner.batches import Step
from yeto.learner.log import log
from yeto.learner.manifest import Contents
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.learner.tally import Tally
from yeto.learner.trainer import StepResult, TensorRole, Trainer, TrainerBase, TrainerState

T = TypeVar("T", bound=TaskBase)


def configure_torch(options: Options) -> None:
    """Applies --threads and --deterministic to this process."""
    if options.threads is not None:
        torch.set_num_threads(max(1, options.threads // options.ranks))
    if options.deterministic:
        from transformers.trainer_utils import enable_full_determinism

        enable_full_determinism(options.seed)


class TorchRanks(TrainerBase):
    """A trainer whose ranks are torch.distributed processes with one device each."""

    @classmethod
    def start_ranks(cls, options: Options, arguments: Sequence[str]) -> Ranks:
        return distributed.start(options.ranks, arguments, options.seat or 0, options.device)

    @classmethod
    def device_problem(cls, device: str, count: int) -> str | None:
        kind = device_kind(device)
        # The machine was rented for its accelerators, so finding none is a problem too.
        return (DEVICES[0] if kind.is_host else kind).problem(count)

    @classmethod
    def has_device(cls, device: torch.device, index: int) -> bool:
        kind = device_kind(device.type)
        return kind.is_host or index < kind.count()

    @classmethod
    def use_device(cls, index: int, device: str = "auto") -> None:
        distributed.choose_card(index, device)


class TorchTrainerBase(TorchRanks, Generic[T]):
    """Optimizer and state around a task, for supervised training and RL."""

    def _load(
        self,
        options: Options,
        ranks: Ranks,
        fetch: Callable[[Options], BaseFolder],
        task: Callable[[Options, BaseFolder, Ranks], T],
    ) -> None:
        configure_torch(options)
        check_kernels(options)
        self.open(fetch(options))
        self._options = options
        self._ranks = ranks
        self._task = task(options, self.base, ranks)
        self._model = self._task.model
        self._kind = device_kind(self._model.device.type)
        self._gathered: dict[str, torch.Tensor] = {}

    def prepare(self, emit: Callable[[dict[str, Any]], None]) -> None:
        options, model = self._options, self._model
        whole, each = memory_needed(model, island_optimizer(options))
        kept = "their sum" if options.exchanges_gradients else "optimizer state"
        log.info(
            f"memory for weights, gradients and {kept}: {whole / 2**20:,.0f} MiB "
            f"({each} bytes per trainable parameter), without activations"
        )
        self._optimizer = Optimizer(model, self._task.loss, options, self._ranks)
        images = getattr(self._task, "processor", None) is not None
        self._memory = Memory(options, self.base.config, model.device, model.dtype, images)
        self._memory.train.sharded = model.sharded
        self._memory.train.liger = self._task.fused_kernels
        if model.sharded and not self._kind.is_host:
            self._enable_activation_checkpointing()  # FSDP cannot retry a step after an OOM
        self._passes = MicroBatches(
            options.micro_batch_size or 1,
            self._task.collate,
            model.sharded,
            self._enable_activation_checkpointing,
        )
        if options.micro_batch_size is None:
            self._passes.size = self._find_micro_batch_size(emit)
        log.info(self._memory.estimate_text(self._passes.size))
        state.seed_generators(options.seed, options.seat or 0, self._ranks.rank)

    def parameters(self) -> TrainableModel:
        return self._model

    def step_metrics(self, tokens_per_s: float) -> dict[str, Any]:
        metrics = {"micro_batch": self._passes.size, **self._memory.speed(tokens_per_s)}
        peak = self._kind.peak_memory()
        return metrics if peak is None else {**metrics, "mem_bytes": peak}

    def describe_memory_peak(self) -> str:
        return self._memory.peak_text()

    def state_dict(self) -> TrainerState:
        saved = state.capture(self._model, self._optimizer)
        return replace(saved, values={**saved.values, **self.step_settings()})

    def load_state_dict(self, saved: TrainerState) -> None:
        state.load(saved, self._model, self._optimizer)
        self.restore_step_settings(saved.values)

    def step_settings(self) -> dict[str, Any]:
        return {"micro_batch": self._passes.size, "loss_scale": self._optimizer.scale.state()}

    def restore_step_settings(self, values: Mapping[str, Any]) -> None:
        if "micro_batch" in values:  # Not in a cut of another RL backend.
            self._passes.size = min(self._passes.size, int(values["micro_batch"]))
            self._optimizer.scale.restore(values["loss_scale"])

    def contents(self) -> Contents:
        return self._task.contents()

    @contextmanager
    def gathered(self, scratch: Path) -> Iterator[None]:
        restore()
        self._gathered = gather_rows(self._model.rows, self._ranks, scratch, self._task.saved_dtype)
        try:
            yield
        finally:
            self._gathered = {}

    def save(self, folder: Path, trained: bool) -> None:
        restore()
        self._task.save(folder, trained, self._gathered)

    def save_config(self, folder: Path) -> bool:
        return self._task.save_config(folder)

    @abstractmethod
    def _find_micro_batch_size(self, emit: Callable[[dict[str, Any]], None]) -> int:
        """The value of --micro-batch-size auto, the same on all ranks."""

    def _enable_activation_checkpointing(self) -> bool:
        """What --gradient-checkpointing auto does when memory is short. False if it cannot help."""
        if self._options.gradient_checkpointing != "auto" or self._memory.train.checkpointing:
            return False
        self._model.set_checkpointing(True)
        self._memory.train.checkpointing = True
        log.info("gradient checkpointing is enabled to save memory")
        return True


class TorchTrainer(TorchTrainerBase[Task], Trainer):
    supports = {}
    splits_evaluation = True

    @classmethod
    def import_libraries(cls, options: Options) -> None:
        find_task(options.task).import_libraries(options)

    @classmethod
    def check(cls, options: Options) -> dict[str, Any]:
        return find_task(options.task).check(options)

    def __init__(self, options: Options, ranks: Ranks) -> None:
        task = find_task(options.task)
        self._load(options, ranks, task.fetch, task)
        self.data, self.has_reference = self._task.data, self._task.has_reference

    def set_reference(self, adapter: Sequence[np.ndarray] | None) -> None:
        spare = self._optimizer.spare() if hasattr(self, "_optimizer") else []  # See `prepare`.
        self._task.set_reference(adapter, self.base_digest.result(), spare)

    def step(self, batch: Step, lr: float) -> StepResult:
        own = slice(self._ranks.rank, None, self._ranks.size)
        self._task.prefetch([*batch.bins[own], *batch.following[own]])
        self._task.begin_step(batch, self._ranks, self._passes.size)
        result, computed = self._passes.step(self._optimizer, batch, self._ranks, lr)
        parts = self._ranks.gather(self.take_tally()) if tally_of(self._task.loss) else []
        return replace(result, computed=computed, tally=Tally().merge(parts))

    def take_tally(self) -> Tally:
        return (tally_of(self._task.loss) or Tally()).take()

    def accumulate(self, batch: Step) -> StepResult:
        return self.step(batch, 0.0)  # The optimizer is a `GradientSum`.

    def take_gradient(self, out: np.ndarray | None) -> None:
        self._optimizer.inner.take(out)

    def _gradient_transfers(self) -> GradientTransfers | None:
        is_overridden = type(self).take_gradient is not TorchTrainer.take_gradient
        if is_overridden or self._model.slices:
            return None
        return GradientTransfers(self._model, self._optimizer, self._ranks)

    def tensor_roles(self) -> list[TensorRole]:
        return tensor_roles(self._model)

    def evaluate(self, batches: Iterable[Step]) -> float:
        def collate(batch: Step) -> MicroBatch:
            self._task.begin_step(batch, Ranks(), len(batch.bins))
            return self._task.collate(batch.bins)

        return heldout_loss(self._model, self._task.loss, map(collate, batches))[0]

    def sample(self, prompt: str) -> str:
        return self._task.sample(prompt)

    def sample_adapters(self) -> dict[str, bytes]:
        return self._task.sample_adapters()

    def sample_grid(self, between: Callable[[], None]) -> bytes:
        return self._task.sample_grid(between)

    def _find_micro_batch_size(self, emit: Callable[[dict[str, Any]], None]) -> int:
        """Tries the longest sequences. All ranks get the same size."""
        if self._model.sharded and not self._kind.is_host:
            log.info("automatic micro-batch size is not supported with FSDP; using 1")
            return 1
        own = -(-self.data.training.size.sequences // self._ranks.size)
        most = own if self._options.exchanges_gradients else self._options.grad_accum or own
        longest = self._task.longest[:most]
        size = self._passes.find_size(self._optimizer, longest, self._memory.fits)
        positions = self._task.collate(longest[:size]).padded_tokens
        if self._ranks.rank == 0 and (event := self._memory.calibrate(size, positions)):
            emit(event)
        return int(min(self._ranks.gather(size)))


def heldout_loss(
    adapted: TrainableModel,
    loss: Loss,
    batches: Iterable[MicroBatch],
    between: Callable[[], None] = lambda: None,
) -> tuple[float, int]:
    """(mean loss by weight, targets) over `batches`, without dropout.

    `between` is called before each batch and may raise to end the evaluation.
    """
    adapted.model.eval()
    total, weight, targets = 0.0, 0.0, 0
    try:
        with torch.no_grad():
            for batch in batches:
                between()
                total += float(loss(batch.to(adapted.device)))
                weight += batch.weight_sum
                targets += batch.targets
    finally:
        adapted.model.train()
    return total / max(weight, 1e-9), targets


TRAINER = TorchTrainer
