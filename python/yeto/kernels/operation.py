# SPDX-License-Identifier: Apache-2.0
"""What a layer asks a kernel to compute, with the samples on which a kernel is checked."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar

import torch

from yeto.kernels.check import Comparison, Tolerance, as_rows, uniform, worst
from yeto.kernels.rows import Ends

# The rows of the comparison. Kernels work in chunks of 64 or 128 tokens, and rows end inside them.
ENDS = (0, 139, 140, 211)
_LENGTH_MAX = 1 << 18

# It takes the operation, the rows' ends, and one tensor for each sample.
Compute = Callable[..., torch.Tensor]


@dataclass(frozen=True)
class Sample:
    """An input of the comparison, with uniform random values in [low, high)."""

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    time: int | None = None  # The dimension of the tokens. None is for a parameter.
    low: float = -2.0
    high: float = 2.0
    slack: float = 1  # For its gradient, on top of the operation's.

    @classmethod
    def like(cls, name: str, tensor: torch.Tensor, time: int | None, *more: float) -> "Sample":
        """One sequence with the rows `ENDS`. `more` are the fields from `low` on."""
        shape = list(tensor.shape)
        if time is not None:
            shape[0], shape[time] = 1, ENDS[-1]
        return cls(name, tuple(shape), tensor.dtype, time, *more)

    def draw(self, tokens: int, device: torch.device, seed: int) -> torch.Tensor:
        """Its length is in proportion to the `tokens` of the pass."""
        shape = list(self.shape)
        if self.time is not None:
            shape[self.time] = min(shape[self.time] * tokens // ENDS[-1], _LENGTH_MAX)
        share = (uniform(shape, device, seed) + 1) / 2
        return (self.low + (self.high - self.low) * share).to(self.dtype)


@dataclass(frozen=True)
class Operation(ABC):
    """Equal operations get the same kernel. So what may change from pass to pass, such as the
    number of heads on a rank, is in fields with `compare=False`."""

    name: ClassVar[str]
    time: ClassVar[int] = 1  # The dimension of the output's tokens.
    slack: ClassVar[float] = 1  # Above 1 if its kernels round where the reference does not.

    dtype: torch.dtype = field(compare=False)  # What the model computes in.
    samples: Sequence[Sample] = field(compare=False)

    @property
    def reference_name(self) -> str:
        return f"{self.name} in reference code"

    @abstractmethod
    def reference(self, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        """The plain version. It is a `Compute`."""

    def variants(self) -> Sequence["Operation"]:
        """All that a kernel must compute right for this operation."""
        return [self]

    def inputs(self, ends: Ends, device: torch.device) -> list[torch.Tensor]:
        return [one.draw(ends[-1], device, seed) for seed, one in enumerate(self.samples, 2)]

    def run(self, kernel: Compute, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        """Calls the kernel or the reference on the `inputs`."""
        return kernel(self, ends, *tensors)

    def results(
        self,
        kernel: Compute,
        ends: Ends,
        inputs: Sequence[torch.Tensor],
        weights: torch.Tensor | None = None,
    ) -> list[torch.Tensor]:
        """The output, and its gradient to each input. `weights` is the gradient of the output,
        which is otherwise random. A kernel may overwrite it and the inputs."""
        leaves = [tensor.detach().requires_grad_() for tensor in inputs]
        with torch.enable_grad():
            out = self.run(kernel, ends, *leaves)
        if weights is None:
            weights = uniform(out.shape, out.device, seed=1).to(self.dtype)
        return [out.detach(), *torch.autograd.grad(out, leaves, weights.to(out.dtype))]

    def compare(self, kernel: Compute, device: torch.device) -> Comparison:
        """With the reference in float32. Raises what the kernel raises."""
        return worst(one for each in self.variants() for one in each._compare(kernel, device))

    def _compare(self, kernel: Compute, device: torch.device) -> Iterator[Comparison]:
        reference, inputs = type(self).reference, self.inputs(ENDS, device)
        exact = self.results(reference, ENDS, [tensor.float() for tensor in inputs])
        plain = self.results(reference, ENDS, inputs)
        found = self.results(kernel, ENDS, inputs)
        gradients = [replace(one, name=f"the gradient of {one.name}") for one in self.samples]
        parts = [Sample("the output", (), self.dtype, self.time), *gradients]
        for part, *three in zip(parts, found, exact, plain, strict=True):
            tolerance = Tolerance.of(self.dtype, self.slack * part.slack)
            yield tolerance.compare(part.name, *(as_rows(one, part.time) for one in three))


def compute_dtype(tensor: torch.Tensor) -> torch.dtype:
    """That of autocast if it is on, or else the tensor's."""
    device = tensor.device.type
    is_cast = torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device)
    return torch.get_autocast_dtype(device) if is_cast else tensor.dtype
