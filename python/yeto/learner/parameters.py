# SPDX-License-Identifier: Apache-2.0
"""The trained tensors, as the sync session, the evaluator and the checkpointer see them."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

import numpy as np

from yeto.learner.ranks import Ranks
from yeto.learner.snapshots.staging import Staging

T = TypeVar("T")


@dataclass(frozen=True)
class Slice:
    """Rows [first, first + rows) of a tensor of `shape`."""

    shape: tuple[int, ...]
    first: int
    rows: int

    @property
    def width(self) -> int:
        """Values of a row."""
        return math.prod(self.shape[1:])


class HostMirrors(Protocol):
    """Keeps host copies equal to tensors that live elsewhere. The boundary calls these with the
    indices of the tensors that it needs."""

    def refresh(self, indices: list[int]) -> None:
        """Copies to the host, before the boundary reads."""

    def push(self, indices: list[int]) -> None:
        """Copies from the host, after the boundary has written."""

    def stage(self, indices: list[int]) -> None:
        """Saves the current values for `read_staged`, without waiting for the device."""

    def read_staged(self, indices: list[int]) -> None:
        """Copies the staged values to the host. It runs on another thread, during training."""


class Parameters:
    """The trained tensors: float32, contiguous, and sorted by their names in the saved artifact.

    This class holds NumPy arrays. A backend with tensors of its own overrides the methods. If the
    tensors are sharded, `tensors` are this rank's rows and `slices` says which rows these are.
    """

    names: list[str]
    tensors: list[Any]
    slices: list[Slice]
    device: Any  # its text is shown in the status
    inherited: Any = None  # The `Inheritance` of a branch, whose module imports this one.

    def __init__(self, arrays: Mapping[str, np.ndarray]) -> None:
        self.names = sorted(arrays)
        self.tensors = [arrays[name] for name in self.names]
        self.slices = []
        self.device = "cpu"

    @property
    def framework(self) -> str:
        """The type in which a snapshot's tensors are loaded, by its name in safetensors."""
        return "np"

    @property
    def sharded(self) -> bool:
        """Whether each rank holds a part of the model, so that all must run it together."""
        return False

    @property
    def trainable(self) -> int:
        """The number of trained values on all ranks."""
        return sum(math.prod(part.shape) for part in self.slices or self.tensors)

    def once(self, ranks: Ranks, call: Callable[[], T]) -> T:
        """The result of `call`, which uses the model, on all ranks. Rank 0 computes it, or all
        ranks do if the model is sharded."""
        return call() if self.sharded else ranks.first(call)

    @property
    def is_on_accelerator(self) -> bool:
        """Whether copies to the host can run in the background, with `BackgroundMirrors`."""
        return False

    def make_staging(self) -> Staging:
        """What copies the trainer's state for a snapshot."""
        return Staging()

    def host_views(self) -> tuple[list[np.ndarray], HostMirrors | None]:
        """Arrays that the boundary reads and writes in place, and their mirrors if they are copies
        and not the tensors' own memory."""
        return self.tensors, None

    def copy_to(self, arrays: Sequence[np.ndarray]) -> None:
        for tensor, array in zip(self.tensors, arrays, strict=True):
            array[...] = tensor

    def assign(self, values: Sequence[Any]) -> None:
        """Overwrites the tensors in place with NumPy arrays or the backend's tensors."""
        for tensor, value in zip(self.tensors, values, strict=True):
            tensor[...] = value

    def swap(self, arrays: Sequence[np.ndarray]) -> None:
        """Exchanges the values of the tensors and the arrays, with a copy of one at a time."""
        for tensor, array in zip(self.tensors, arrays, strict=True):
            tensor[...], array[...] = array, tensor.copy()

    def adopt(self, stored: Mapping[str, Any]) -> dict[str, Any]:
        """Weights that another run saved, under this run's names."""
        if self.inherited and self.inherited.parent.is_whole:
            return dict(zip(self.names, self.tensors, strict=True)) | self.inherited.first_values()
        return dict(stored)

    def broadcast(self, indices: Sequence[int], ranks: Ranks) -> None:
        """Gives all ranks rank 0's values of these tensors."""
        for index in indices:
            ranks.copy_(self.tensors[index])

    def compress(self, values: np.ndarray) -> Any:
        """Float32 values as a snapshot stores them: in a smaller type if that loses nothing."""
        return values

    def decompress(self, values: Any) -> np.ndarray:
        return np.asarray(values, np.float32)
