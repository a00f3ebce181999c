# SPDX-License-Identifier: Apache-2.0
"""The table of kernels, and the plan that `choose` makes from it before the first step.

A kernel is taken only after it has matched the plain reference on this device.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum
from functools import cached_property, partial
from importlib.util import find_spec
from typing import Any

import torch

from yeto.errors import first_line
from yeto.kernels import (
    cross_entropy,
    cudnn_attention,
    expert_projection,
    flash_attention,
    norms,
    recurrent,
    rotary,
    swiglu,
)
from yeto.kernels.attention import Attention, LongAttention
from yeto.kernels.operation import Compute, Operation
from yeto.kernels.rows import Ends
from yeto.learner.fast_paths import FastPath, claim, is_on
from yeto.learner.log import log

NOT_INSTALLED = "it is not installed"
_ATTRIBUTE = "kernel_plan"


@dataclass(frozen=True)
class Candidate:
    """`obstacle` gets the operation and the device, and says why the kernel cannot be tried."""

    name: str
    path: FastPath  # By this a user or a crash turns it off.
    compute: Compute
    obstacle: Callable[[Any, torch.device], str | None] = lambda *_: None
    package: str = ""  # It must be installed, and a crash inside it is put down to `path`.
    capability_min: int = 8  # The major one. Older GPUs get no tensor cores from Triton.
    is_tuned: bool = False  # It tunes itself at its first call, for all lengths.
    excluded_by: tuple[str, ...] = ()  # Values of --attention-backend.
    preferred_by: str = ""  # One such value.


def _flash(name: str, version: int, *excluded_by: str) -> Candidate:
    compute = partial(flash_attention.with_pytorch, version=version)
    obstacle = partial(flash_attention.pytorch_obstacle, version=version)
    return Candidate(name, FastPath.FLASH_ATTENTION, compute, obstacle, excluded_by=excluded_by)


def _recurrent(name: str, compute: Compute, package: str) -> Candidate:
    obstacle = partial(recurrent.obstacle, package=package)
    needs = 8 if package == "fla" else 0
    return Candidate(name, FastPath.LINEAR_ATTENTION, compute, obstacle, package, needs, True)


def _liger(name: str, compute: Compute, **more: Any) -> Candidate:
    return Candidate(
        name, FastPath.LIGER, compute, package="liger_kernel", capability_min=0, **more
    )


# The candidates of each operation, the fastest first. Its class has the reference and the samples.
TABLE: dict[type[Operation], tuple[Candidate, ...]] = {
    Attention: (
        _flash("FlashAttention-3", 3, "sdpa", "flash-attn-2"),
        _flash("FlashAttention-4", 4, "sdpa", "flash-attn-2"),
        _flash(flash_attention.VARLEN, 2, "sdpa"),
        Candidate(
            flash_attention.PACKAGE,
            FastPath.FLASH_ATTENTION,
            flash_attention.with_package,
            flash_attention.package_obstacle,
            package="flash_attn",
            excluded_by=("sdpa",),
            preferred_by="flash-attn-2",
        ),
    ),
    LongAttention: (
        Candidate(
            cudnn_attention.NAME,
            FastPath.CUDNN_ATTENTION,
            cudnn_attention.attend,
            cudnn_attention.obstacle,
            excluded_by=("sdpa", "flash-attn-2"),
        ),
    ),
    recurrent.DeltaRule: (
        _recurrent("the gated delta rule of flash-linear-attention", recurrent.fla_delta, "fla"),
    ),
    recurrent.Convolution: (
        _recurrent("the convolution of causal-conv1d", recurrent.cuda_conv, "causal_conv1d"),
        _recurrent("the convolution of flash-linear-attention", recurrent.fla_conv, "fla"),
    ),
    recurrent.MambaScan: (
        _recurrent("the Mamba-2 scan of mamba-ssm", recurrent.cuda_scan, "mamba_ssm"),
        _recurrent("the Mamba-2 scan of flash-linear-attention", recurrent.fla_scan, "fla"),
    ),
    expert_projection.Experts: (
        Candidate(expert_projection.NAME, FastPath.EXPERTS, expert_projection.there_and_back),
    ),
    norms.Layers: (_liger("Liger", norms.Layers.reference, obstacle=lambda one, _: one.obstacle),),
    norms.Norm: (_liger("Liger's norm", norms.with_liger),),
    rotary.Rotary: (_liger("Liger's rotary embedding", rotary.with_liger),),
    swiglu.SwiGlu: (_liger("Liger's SwiGLU", swiglu.with_liger),),
    norms.GatedNorm: (
        replace(
            _recurrent("the gated norm of flash-linear-attention", norms.with_fla, "fla"),
            is_tuned=False,  # Its sample is large enough.
        ),
    ),
    cross_entropy.CrossEntropy: (
        _liger("Liger's cross-entropy", cross_entropy.with_liger, obstacle=cross_entropy.obstacle),
    ),
}


class Verdict(Enum):
    PASSED = "passed"
    UNAVAILABLE = "unavailable"  # It does not apply, is not installed, or is known not to work.
    REJECTED = "rejected"  # It was tried, and crashed or failed its check.


@dataclass(frozen=True)
class Trial:
    candidate: Candidate
    verdict: Verdict
    reason: str
    ratio: float | None = None  # Its largest error over that error's bound.


@dataclass(frozen=True)
class Choice:
    """The `trials` end with the first that has passed."""

    operation: Operation
    trials: tuple[Trial, ...]

    @property
    def taken(self) -> Candidate | None:
        """None stands for the reference."""
        return next((one.candidate for one in self.trials if one.verdict is Verdict.PASSED), None)

    @property
    def name(self) -> str:
        return self.taken.name if self.taken else self.operation.reference_name


@dataclass(frozen=True)
class KernelPlan:
    choices: tuple[Choice, ...] = ()

    def __add__(self, other: "KernelPlan") -> "KernelPlan":
        return KernelPlan(self.choices + other.choices)

    def kernel(self, operation: Operation) -> Compute | None:
        """None stands for the reference, which also computes what the plan does not have."""
        return self._kernels.get(operation)

    def bound(self, operation: Operation) -> Callable[..., Any]:
        """The kernel or the reference of an operation that knows no rows. It takes the tensors."""
        return partial(self.kernel(operation) or type(operation).reference, operation, ())

    def of(self, kind: type[Operation]) -> list[Choice]:
        return [one for one in self.choices if type(one.operation) is kind]

    def uses(self, kind: type[Operation]) -> bool:
        """Whether there are such operations, and all have a kernel."""
        return {one.taken is not None for one in self.of(kind)} == {True}

    @property
    def names(self) -> list[str]:
        return sorted({one.name for one in self.choices} - {""})

    def report(self, device: torch.device) -> None:
        """Logs each choice, and why not an earlier candidate. Only CUDA has candidates."""
        for choice in self.choices if device.type == "cuda" else ():
            reasons = "; ".join(f"{one.candidate.name}: {one.reason}" for one in choice.trials)
            log.info(f"kernel for {choice.operation.name}: {choice.name or 'none'} ({reasons})")

    def attach(self, model: torch.nn.Module) -> None:
        """Makes it the `plan_of` the model and all its layers."""
        for layer in model.modules():
            vars(layer)[_ATTRIBUTE] = self

    @cached_property
    def _kernels(self) -> dict[Operation, Compute]:
        return {one.operation: one.taken.compute for one in self.choices if one.taken}


PLAIN = KernelPlan()


class Recorder(KernelPlan):
    """Collects the operations of a pass, and leaves them to their references."""

    @cached_property
    def operations(self) -> list[Operation]:
        return []

    def kernel(self, operation: Operation) -> None:
        self.operations.append(operation)


def plan_of(layer: object) -> KernelPlan:
    return getattr(layer, _ATTRIBUTE, PLAIN)


def choose(
    operations: Iterable[Operation],
    device: torch.device,
    backend: str = "auto",
    pass_rows: Callable[[], Ends | None] = lambda: None,
) -> KernelPlan:
    """Gives each operation the first of its candidates that passes, and warns of each rejected
    one. `backend` is --attention-backend. `pass_rows` gives the rows to tune kernels for."""
    choices = []
    for operation in dict.fromkeys(operations):
        trials = []
        for one in sorted(TABLE[type(operation)], key=lambda one: one.preferred_by != backend):
            trials.append(try_candidate(one, operation, device, backend, pass_rows))
            if trials[-1].verdict is Verdict.PASSED:
                break
            if trials[-1].verdict is Verdict.REJECTED:
                log.warning(f"{one.name} is not used: {trials[-1].reason}")
        choices.append(Choice(operation, tuple(trials)))
    return KernelPlan(tuple(choices))


def try_candidate(
    candidate: Candidate,
    operation: Operation,
    device: torch.device,
    backend: str = "auto",
    pass_rows: Callable[[], Ends | None] = lambda: None,
) -> Trial:
    if not is_on(candidate.path):
        return Trial(candidate, Verdict.UNAVAILABLE, "this fast path is off")
    if backend in candidate.excluded_by:
        return Trial(candidate, Verdict.UNAVAILABLE, f"--attention-backend {backend} excludes it")
    if obstacle := machine_obstacle(candidate, device) or candidate.obstacle(operation, device):
        return Trial(candidate, Verdict.UNAVAILABLE, obstacle)
    if candidate.package:
        claim(candidate.path, candidate.package)
    if candidate.is_tuned and device.type == "cuda" and (ends := pass_rows()):
        with suppress(Exception):  # The comparison reports a kernel that does not work.
            operation.results(candidate.compute, ends, operation.inputs(ends, device))
    try:
        found = operation.compare(candidate.compute, device)
    except Exception as error:  # Compilers and extension modules raise all kinds.
        return Trial(candidate, Verdict.REJECTED, f"{type(error).__name__}: {first_line(error)}")
    if not found.passed:
        return Trial(candidate, Verdict.REJECTED, str(found), found.ratio)
    return Trial(candidate, Verdict.PASSED, f"error {found.ratio:.2f} of its bound", found.ratio)


def machine_obstacle(candidate: Candidate, device: torch.device) -> str | None:
    if device.type != "cuda":
        return "it needs a CUDA device"
    if torch.cuda.get_device_capability(device)[0] < candidate.capability_min:
        return f"it needs compute capability {candidate.capability_min}.0 or higher"
    if candidate.package and not find_spec(candidate.package):
        return NOT_INSTALLED
    return None
