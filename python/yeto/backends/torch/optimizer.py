# SPDX-License-Identifier: Apache-2.0
"""One optimizer step: gradients of the summed loss, one division by the weights, clip, update.

The update does not depend on how the rows of a step are split into micro-batches and over ranks:
each adds up gradients of *sums*, one reduction adds up the ranks, and the whole is divided by the
step's weight sum, which all ranks know before the first forward pass. A step whose loss or
gradient norm is not finite changes no parameter and no moment.
"""

import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from yeto.backends.torch.distributed import Ranks
from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.tasks.causal_lm.loss import Batch, TargetLoss
from yeto.tasks.causal_lm.model import Adapted

SKIPS_IN_A_ROW = 3
SKIPS_IN_WINDOW = 10
SKIP_WINDOW = 1000
# Gradients are of sums, not of means, so that this is more than it looks.
FIRST_SCALE = 1024.0
STEPS_TO_GROW = 2000


@dataclass(frozen=True)
class Work:
    """What a step trains on all ranks together. `weight` is the sum of the targets' weights."""

    tokens: int
    targets: int
    weight: float


@dataclass(frozen=True)
class StepResult:
    """`loss` is the mean by weight; `applied` is False for a step left out as non-finite. `again`:
    it was too much for float16, and is to be accumulated once more at the lower scale."""

    applied: bool
    loss: float
    grad_norm: float
    clipped: bool
    lr: float
    tokens: int
    targets: int
    again: bool = False


class LossScale:
    """How many times larger gradients are made in float16, which would lose the small ones
    (Micikevicius and others, 2018). It falls when they leave the range, and grows after many steps
    in which they did not. Other precisions need none."""

    def __init__(self, dtype: torch.dtype) -> None:
        self._needed = dtype == torch.float16
        self.value = FIRST_SCALE if self._needed else 1.0
        self._good = 0

    def good(self) -> None:
        self._good += 1
        if self._needed and self._good == STEPS_TO_GROW:
            self.value, self._good = 2 * self.value, 0

    def lower(self) -> bool:
        """False where the scale cannot be why a gradient is not finite."""
        if self.value <= 1.0:
            return False
        self.value, self._good = self.value / 2, 0
        return True

    def state(self) -> list[float]:
        return [self.value, self._good]

    def restore(self, state: Sequence[float]) -> None:
        if self._needed:
            self.value, self._good = float(state[0]), int(state[1])


class Gradients:
    """The gradients of replicated parameters as views of one buffer, with room for the loss, so
    that a step needs one reduction, one norm and one scaling."""

    def __init__(self, tensors: Sequence[torch.nn.Parameter], ranks: Ranks) -> None:
        self._tensors = list(tensors)
        self._ranks = ranks
        size = sum(tensor.numel() for tensor in tensors)
        device = tensors[0].device
        self._buffer = torch.zeros(size + 1, dtype=torch.float32, device=device)
        self._views = []
        begin = 0
        for tensor in tensors:
            end = begin + tensor.numel()
            self._views.append(self._buffer[begin:end].view_as(tensor))
            begin = end

    def clear(self) -> None:
        self._buffer.zero_()
        for tensor, view in zip(self._tensors, self._views, strict=True):
            tensor.grad = view

    def add_loss(self, loss: torch.Tensor) -> None:
        self._buffer[-1] += loss.detach()

    def reduce(self) -> tuple[float, float]:
        """Adds up the ranks. (summed loss, 2-norm of the summed gradients)"""
        self._ranks.sum_(self._buffer)
        norm = torch.linalg.vector_norm(self._buffer[:-1], dtype=torch.float64)
        return float(self._buffer[-1]), float(norm)

    def scale(self, factor: float) -> None:
        self._buffer[:-1].mul_(factor)

    def release(self) -> None:
        """Takes the gradients off the parameters; the buffer stays for the next step."""
        for tensor in self._tensors:
            tensor.grad = None


class SlicedGradients:
    """The gradients of a model whose ranks train slices. Backward passes add them up over the ranks
    (a whole gradient is what no rank has room for), so that only two numbers are left to add."""

    def __init__(self, adapted: Adapted, ranks: Ranks) -> None:
        self._parameters = adapted.parameters
        self._tensors = adapted.tensors
        self._ranks = ranks
        self._loss = torch.zeros((), dtype=torch.float64, device=adapted.device)

    def clear(self) -> None:
        self.release()
        self._loss.zero_()

    def add_loss(self, loss: torch.Tensor) -> None:
        self._loss += loss.detach()

    def reduce(self) -> tuple[float, float]:
        """As Gradients.reduce."""
        for parameter, tensor in zip(self._parameters, self._tensors, strict=True):
            tensor.grad = parameter.grad.to_local()
        norms = torch._foreach_norm([tensor.grad for tensor in self._tensors], dtype=torch.float64)
        sums = torch.stack([self._loss, torch.stack(norms).square().sum()])
        self._ranks.sum_(sums)
        return float(sums[0]), math.sqrt(float(sums[1]))

    def scale(self, factor: float) -> None:
        torch._foreach_mul_([tensor.grad for tensor in self._tensors], factor)

    def release(self) -> None:
        for tensor in (*self._parameters, *self._tensors):
            tensor.grad = None


class Optimizer:
    """The trainable tensors' optimizer. A step is `accumulate` on each rank, then `apply`."""

    def __init__(
        self, adapted: Adapted, loss: TargetLoss, options: Options, ranks: Ranks | None = None
    ) -> None:
        self._adapted = adapted
        self._loss = loss
        self._clip = options.clip
        ranks = ranks or Ranks()
        self._gradients: Gradients | SlicedGradients = (
            SlicedGradients(adapted, ranks) if adapted.slices else Gradients(adapted.tensors, ranks)
        )
        self.scale = LossScale(adapted.dtype)
        self.inner = _make(adapted, options)
        self.steps = 0

    def accumulate(self, batches: Iterable[Batch]) -> None:
        """Forward and backward of this rank's micro-batches. May be begun again."""
        self._gradients.clear()
        self._loss.scale_gradients(self.scale.value)
        for batch in batches:
            if len(batch.labels) == 0 and self._adapted.shards is None:
                continue  # ranks that share a model all do the same passes
            loss = self._loss(batch.to(self._adapted.device))
            loss.backward()
            self._gradients.add_loss(loss)

    def discard(self) -> None:
        """Forgets what was accumulated."""
        self._gradients.release()

    @property
    def device(self) -> torch.device:
        return self._adapted.device

    def missing_moments(self) -> list[torch.Tensor]:
        """Memory as large as the moments that are not there yet."""
        if self.inner.state:
            return []
        return [torch.empty_like(tensor) for tensor in self._adapted.tensors for _ in range(2)]

    def apply(self, work: Work, rate: float) -> StepResult:
        """Updates the tensors by what all ranks have accumulated; together that was `work`."""
        gradients = self._gradients
        total, total_norm = gradients.reduce()
        weight = work.weight if work.weight > 0 else 1.0
        scaled = weight * self.scale.value
        mean, norm = total / weight, total_norm / scaled
        if work.weight <= 0 or not math.isfinite(mean) or not math.isfinite(norm):
            gradients.release()
            again = math.isfinite(mean) and not math.isfinite(norm) and self.scale.lower()
            return StepResult(False, mean, norm, False, rate, 0, 0, again)
        # From here on the update is finite: no gradient is longer than the clip.
        clipped = norm > self._clip
        gradients.scale((self._clip / norm if clipped else 1.0) / scaled)
        for group in self.inner.param_groups:
            group["lr"] = rate
        self.inner.step()
        gradients.release()
        self.scale.good()
        self.steps += 1
        return StepResult(True, mean, norm, clipped, rate, work.tokens, work.targets)


def _make(adapted: Adapted, options: Options) -> torch.optim.Optimizer:
    groups = _groups(adapted, options.weight_decay)
    if options.optimizer == "sgd":
        return torch.optim.SGD(groups, lr=0.0, momentum=options.betas[0], foreach=True)
    if options.optimizer == "adamw":
        return torch.optim.AdamW(groups, lr=0.0, betas=options.betas, foreach=True)
    if adapted.device.type != "cuda":
        raise YetoError(
            "E_CONFLICT",
            f"--optimizer {options.optimizer} needs a CUDA device, this island is on the "
            f"{adapted.device.type}",
            hint="take --optimizer adamw",
        )
    try:
        from bitsandbytes.optim import AdamW8bit
    except ImportError as error:
        raise YetoError(
            "E_SETUP",
            f"--optimizer {options.optimizer} needs the package bitsandbytes: {error}",
            hint="pip install bitsandbytes, or take --optimizer adamw",
        ) from error
    return AdamW8bit(groups, lr=0.0, betas=options.betas)


def _groups(adapted: Adapted, decay: float) -> list[dict[str, Any]]:
    """Weights decay; norms, biases, magnitudes and embeddings do not."""
    embeddings = {
        id(parameter)
        for module in adapted.model.modules()
        if isinstance(module, torch.nn.Embedding)
        for parameter in module.parameters(recurse=False)
    }
    plain: list[torch.nn.Parameter] = []
    decayed: list[torch.nn.Parameter] = []
    for parameter, tensor in zip(
        adapted.parameters or adapted.tensors, adapted.tensors, strict=True
    ):
        decays = tensor.dim() >= 2 and id(parameter) not in embeddings
        (decayed if decays else plain).append(tensor)
    groups = [{"params": decayed, "weight_decay": decay}, {"params": plain, "weight_decay": 0.0}]
    return [group for group in groups if group["params"]]


class NonFiniteGuard:
    """Counts steps left out and says when there are too many. Holds the places of their rows."""

    def __init__(self, policy: str) -> None:
        self._policy = policy
        self._in_a_row: list[tuple[str, ...]] = []
        self._recent: deque[int] = deque()
        self._seen = 0
        self.skipped = 0

    def good(self) -> None:
        self._seen += 1
        self._in_a_row.clear()

    def bad(self, result: StepResult, places: tuple[str, ...]) -> str:
        """The line to log for a step left out. Raises YetoError (E_NON_FINITE) at the limit."""
        self._seen += 1
        self.skipped += 1
        self._in_a_row.append(places)
        self._recent.append(self._seen)
        while self._recent[0] <= self._seen - SKIP_WINDOW:
            self._recent.popleft()
        what = "loss" if not math.isfinite(result.loss) else "gradient norm"
        rows = ", ".join(places)
        stop = self._policy == "stop" or len(self._in_a_row) >= SKIPS_IN_A_ROW
        if stop or len(self._recent) >= SKIPS_IN_WINDOW:
            listed = ", ".join(place for step in self._in_a_row for place in step)
            count = len(self._in_a_row)
            raise YetoError(
                "E_NON_FINITE",
                f"the {what} is not finite in {count} step{'s' if count > 1 else ''} in a row "
                f"({self.skipped} in all)",
                f"rows {listed}",
                "lower --inner-lr, look at these rows, or use --dtype fp32",
            )
        return f"step left out: the {what} is not finite; rows {rows}"

    def state(self) -> dict[str, Any]:
        return {
            "in_a_row": [list(places) for places in self._in_a_row],
            "recent": list(self._recent),
            "seen": self._seen,
            "skipped": self.skipped,
        }

    def restore(self, state: dict[str, Any]) -> None:
        self._in_a_row = [tuple(places) for places in state["in_a_row"]]
        self._recent = deque(state["recent"])
        self._seen = int(state["seen"])
        self.skipped = int(state["skipped"])
