# SPDX-License-Identifier: Apache-2.0
"""The one numeric comparison of a fast path with plain PyTorch.

Each row of a result may be a few times as far from the reference as the plain version is in the
same type. So the bound follows the type, the operation and the model.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass

import torch

FACTOR = 4
# Sums in another order lose about seven bits, and a float32 reference cannot show that.
_FLOAT32_FLOOR = 2**-17
_ROW_VALUES_MIN = 32  # The error of fewer values varies too much.
_DRAWN_MAX = 4_194_301  # A prime, so that the rows of a larger tensor differ.


@dataclass(frozen=True)
class Comparison:
    """The relative error and the bound of the row that is worst for its bound."""

    what: str
    error: float
    bound: float

    @property
    def ratio(self) -> float:
        """Above 1 is a failure. It is infinite if any value was not finite."""
        return self.error / self.bound if math.isfinite(self.error + self.bound) else math.inf

    @property
    def passed(self) -> bool:
        return self.ratio <= 1

    def __str__(self) -> str:
        allowed = f"{self.bound:.2g} is allowed"
        return f"{self.what} differs from the reference by {self.error:.2g}, and {allowed}"


@dataclass(frozen=True)
class Tolerance:
    """The plain version's relative error counts as at least `floor`. With `of_median`, the median
    row decides instead of the worst."""

    floor: float
    of_median: bool = False

    @classmethod
    def of(cls, dtype: torch.dtype, slack: float = 1) -> "Tolerance":
        """The floor is `slack` times the most that one rounding changes a value."""
        return cls(slack * max(torch.finfo(dtype).eps / 2, _FLOAT32_FLOOR))

    def compare(
        self, what: str, found: torch.Tensor, reference: torch.Tensor, plain: torch.Tensor
    ) -> Comparison:
        """All three are [rows, values]. `plain` shows how far rounding alone leads from
        `reference`."""
        reference = reference.detach().float()
        # A small row is mostly a difference of larger terms, and has their rounding errors.
        sizes = _at_least_typical(reference.norm(dim=1)).clamp(min=1e-30)
        errors, own = ((one.detach() - reference).norm(dim=1) / sizes for one in (found, plain))
        bounds = FACTOR * _at_least_typical(own).clamp(min=self.floor)
        each, limits = errors.cpu(), bounds.cpu()
        ratios = each / limits
        is_median = self.of_median and bool(ratios.isfinite().all())
        row = int(ratios.median(dim=0).indices if is_median else ratios.argmax())
        return Comparison(what, float(each[row]), float(limits[row]))


def worst(comparisons: Iterable[Comparison]) -> Comparison:
    return max(comparisons, key=lambda one: one.ratio)


def as_rows(tensor: torch.Tensor, time: int | None = None) -> torch.Tensor:
    """[rows, values]: a row for each index of dimension `time`, or else for each last vector."""
    if time is not None:
        return tensor.movedim(time, 0).reshape(tensor.shape[time], -1)
    is_wide = tensor.dim() > 0 and tensor.shape[-1] >= _ROW_VALUES_MIN
    return tensor.reshape(-1, tensor.shape[-1] if is_wide else tensor.numel())


def uniform(shape: Iterable[int], device: torch.device, seed: int) -> torch.Tensor:
    """float32 in [-1, 1), the same on every device. The global generators stay as they are."""
    size = torch.Size(shape)
    drawn = torch.empty(min(size.numel(), _DRAWN_MAX), device="cpu", dtype=torch.float32)
    values = drawn.uniform_(-1, 1, generator=torch.Generator().manual_seed(seed)).to(device)
    return values.repeat(math.ceil(size.numel() / len(drawn)))[: size.numel()].view(size)


def jittered(values: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """`values` with noise in the last bit of `dtype`. A model cannot be copied to float32, but
    such an input makes all its layers round differently, which shows its own error too."""
    noise = torch.finfo(dtype).eps * uniform(values.shape, values.device, seed=0)
    return (values.float() * (1 + noise)).to(values.dtype)


def _at_least_typical(values: torch.Tensor) -> torch.Tensor:
    return torch.maximum(values, values.square().mean().sqrt())
