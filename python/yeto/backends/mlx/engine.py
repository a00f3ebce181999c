# SPDX-License-Identifier: Apache-2.0
"""All that the trainer does with MLX: load, step, evaluate and sample."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import mlx.core as mx

from yeto.backends.chat import Chat
from yeto.backends.mlx import device
from yeto.backends.mlx.loss import Batch, Loss
from yeto.backends.mlx.model import load_model
from yeto.backends.mlx.optimizer import Optimizer
from yeto.backends.mlx.sample import answer
from yeto.backends.mlx.start_check import check_model
from yeto.learner.base import BaseFolder
from yeto.learner.batches import Step
from yeto.learner.heartbeat import report_progress
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.process.memory_level import memory_level, reduced
from yeto.learner.trainer import StepResult

# --micro-batch-size auto puts sequences together up to so many tokens; more would not be faster.
_PASS_TOKENS = 2048


class Engine:
    """For one thread. The adapter's NumPy values may change between any two calls."""

    @device.explaining_errors()
    def __init__(self, options: Options, base: BaseFolder, config: Any) -> None:
        self._options = options
        self.device, dtype = device.choose_device(options)
        self.model = load_model(options, base, config, dtype)
        self.adapter = adapter = self.model.adapter
        total, trained = base.parameters or 0, adapter.values.size
        log.info(
            f"model {base.id}: {config.model_type}, {total:,} parameters, {trained:,} trainable "
            f"({100 * trained / total:.2f} %) in {len(adapter.tensors)} tensors, "
            f"{str(dtype).rpartition('.')[2]} on {self.device} with MLX {mx.__version__}"
        )
        error = check_model(self.model, base, options)
        log.info(
            f"the model matches the NumPy reference, also with packed rows (error {error:.0e})"
        )
        chunk_bytes = options.loss_chunk or (64 if self.device == "cpu" else 256) << 20
        self.loss = Loss(self.model, chunk_bytes)
        self.optimizer = Optimizer(adapter, options)
        self.micro_batch: int = options.micro_batch_size or 1

    @device.explaining_errors()
    def fit_to_memory(self, longest: Sequence[Any]) -> None:
        """Settles --micro-batch-size auto and --gradient-checkpointing auto. `longest` is a step
        of the longest sequences, in descending order."""
        if self._options.micro_batch_size is None:
            self.micro_batch = max(1, min(len(longest), _PASS_TOKENS // longest[0].tokens))
        self.micro_batch = reduced(self.micro_batch)
        if self._options.gradient_checkpointing == "auto":
            batch = Batch(longest[: self.micro_batch])
            fits = not memory_level() and device.activations_fit(self.model, batch)
            self.model.checkpointing = not fits
            if self.model.checkpointing:
                log.info("gradient checkpointing is enabled to save memory")

    @device.explaining_errors()
    def step(self, step: Step, lr: float) -> StepResult:
        vector = mx.array(self.adapter.values)
        total, gradient = 0.0, mx.zeros_like(vector)
        for index, batch in enumerate(self._batches(step)):
            draw = f"{self.optimizer.steps} {index}"
            loss, more = self.loss.value_and_gradient(vector, batch, draw)
            gradient = gradient + more
            mx.eval(loss, gradient)
            total += float(loss)
            report_progress()
        result = self.optimizer.apply(vector, total, gradient, step.work, lr)
        mx.clear_cache()  # Each step has other shapes, so buffers for reuse would pile up.
        return result

    @device.explaining_errors()
    def example_losses(self, steps: Iterable[Step]) -> list[list[float]]:
        self.adapter.bind(mx.array(self.adapter.values))
        losses = []
        for step in steps:
            some = map(self.loss.example_losses, self._batches(step))
            losses.append([float(loss) for of_batch in some for loss in of_batch])
            mx.clear_cache()
        return losses

    @device.explaining_errors()
    def sample(self, chat: Chat, prompt: str) -> str:
        self.adapter.bind(mx.array(self.adapter.values))
        return answer(self.model, chat, prompt)

    @property
    def peak_bytes(self) -> int:
        return int(mx.get_peak_memory())

    def _batches(self, step: Step) -> Iterator[Batch]:
        for begin in range(0, len(step.bins), self.micro_batch):
            if (batch := Batch(step.bins[begin : begin + self.micro_batch])).targets:
                yield batch
