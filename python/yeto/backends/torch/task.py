# SPDX-License-Identifier: Apache-2.0
"""What a kind of model implements to be trained by the PyTorch backend. A task is a folder in
yeto/tasks whose task.py sets `TASK` to a subclass of `Task`."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from importlib import import_module
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import torch

from yeto.backends.torch._context_parallel import RowGroup
from yeto.backends.torch.memory import Memory
from yeto.backends.torch.model import TrainableModel
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.batches import Step
from yeto.learner.manifest import Contents
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.learner.tally import Tally
from yeto.learner.trainer import Data


class MicroBatch(Protocol):
    """The input of one forward pass."""

    @property
    def targets(self) -> int:
        """The number of terms in the loss."""

    @property
    def weight_sum(self) -> float:
        """The sum of the targets' weights."""

    @property
    def padded_tokens(self) -> int:
        """The number of positions that the model computes, padding included."""

    def to(self, device: torch.device) -> "MicroBatch": ...

    def without_targets(self) -> "MicroBatch":
        """The same input with a loss of zero, for a rank that has no data in this pass."""


class Loss(Protocol):
    """To report named metrics, it has a `Tally` named `tally`, and adds to it in each call. To have
    held-out rows scored one by one, it has `example_losses(batch)`, which gives each example's part
    of the sum as a NumPy array."""

    def __call__(self, batch: Any) -> torch.Tensor:
        """A float32 scalar: the weighted sum, not the mean, of the loss over a micro-batch."""

    def scale_gradients(self, factor: float) -> None:
        """Multiplies later gradients, but not the loss, by the fp16 loss scale."""


def tally_of(loss: Loss) -> Tally | None:
    return getattr(loss, "tally", None)


class TaskBase(ABC):
    """Loads a model, and says how to batch, score and save. In RL this is all that a task does."""

    model: TrainableModel
    loss: Loss
    fused_kernels = False  # They keep fewer activations.
    row_group: RowGroup | None = None  # The trainer sets it if long rows are split.

    @classmethod  # noqa: B027
    def import_libraries(cls, options: Options) -> None:
        """As `Trainer.import_libraries`."""

    @classmethod
    @abstractmethod
    def check(cls, options: Options) -> dict[str, Any]:
        """As `Trainer.check`."""

    @classmethod
    @abstractmethod
    def fetch(cls, options: Options) -> BaseFolder:
        """Finds or downloads the base model's files."""

    @abstractmethod
    def collate(self, sequences: Sequence[Any]) -> MicroBatch:
        """A micro-batch, on the host, of some sequences of a step."""

    def count_positions(self, sequences: Sequence[Any], batch: MicroBatch) -> int:
        """The tokens for which the layers keep activations, in the `batch` of `sequences`."""
        return batch.padded_tokens

    def use_constant_weights(  # noqa: B027
        self, context: Callable[[], AbstractContextManager[None]]
    ) -> None:
        """Offers `Optimizer.constant_weights` to a task that runs passes of its own."""

    def describe_memory(self, memory: Memory) -> None:  # noqa: B027
        """Tells the estimate what it cannot know from the flags and config.json."""

    def split_problem(self, group: RowGroup) -> str | None:
        """Why `collate` cannot take a `SplitSequence` of this group, or None. All ranks call it."""
        return "this kind of model has no rows of tokens"

    @abstractmethod
    def contents(self) -> Contents:
        """As `Trainer.contents`."""

    @property
    def saved_dtype(self) -> torch.dtype:
        """The type in which the weights of a sharded model are gathered for `save`."""
        return torch.float32

    @abstractmethod
    def save(self, folder: Path, trained: bool, gathered: Mapping[str, torch.Tensor]) -> None:
        """As `Trainer.save`. `gathered` has the whole tensors if the trained ones are sharded."""

    @abstractmethod
    def save_config(self, folder: Path) -> bool:
        """As `Trainer.save_config`."""


class Task(TaskBase):
    """A task that has training data and can sample."""

    data: Data
    has_reference = False  # As that of `Trainer`.
    longest: Sequence[Any]  # training sequences, longest first, for probing what fits into memory

    @abstractmethod
    def __init__(self, options: Options, base: BaseFolder, ranks: Ranks) -> None:
        """Loads the model and the data, and sets the attributes above."""

    def set_reference(
        self, adapter: Sequence[np.ndarray] | None, base: str, spare: Sequence[torch.Tensor]
    ) -> None:
        """As `Trainer.set_reference`, with the base model's digest and `Optimizer.spare`."""

    def prefetch(self, sequences: Sequence[Any]) -> None:
        """Announces what this rank trains next, in order, so that it can be loaded meanwhile."""

    def begin_step(self, step: Step, ranks: Ranks, size: int) -> None:
        """For a loss that needs more than its micro-batch. Next, `ranks` train or evaluate `step`
        in micro-batches of `size` sequences."""

    # A task implements the one that suits its models.

    def sample(self, prompt: str) -> str:
        """As `Trainer.sample`."""
        raise YetoError("E_CONFLICT", "this model generates no text", hint="remove --sample-prompt")

    def sample_adapters(self) -> dict[str, bytes]:
        """As `Trainer.sample_adapters`."""
        return {}

    def sample_grid(self, between: Callable[[], None]) -> bytes:
        """As `Trainer.sample_grid`."""
        raise YetoError("E_CONFLICT", "this model makes no images", hint="remove --sample-prompt")


def find_task(name: str = "causal_lm") -> type[Task]:
    """A task is imported by name, because it depends on this backend and not the reverse. `name`
    is a folder of yeto/tasks, or the full name of another package."""
    package = name if "." in name else f"yeto.tasks.{name}"
    task: type[Task] = import_module(f"{package}.task").TASK
    return task
