# SPDX-License-Identifier: Apache-2.0
"""What each backend can do, and the choice among them. This imports no framework, so launch can
plan on a machine that has none."""

import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from typing import Any

from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.options import Options
from yeto.rl.algorithms import load_spec
from yeto.rl.engines.settings import device_of
from yeto.rl.environments import Environment

# Options that a backend limits, with the values that it supports.
Limits = Mapping[str, Sequence[Any]]

DATA_PARALLEL_ONLY: Limits = {
    "tensor_parallel": [1],
    "pipeline_parallel": [1],
    "expert_parallel": [1],
}
_NATIVE: Limits = {
    **DATA_PARALLEL_ONLY,
    "island_backend": ["torch"],
    "rl_backend_arg": [None],
    "rl_trainer_python": [None],
}
# The features of Yeto's own PyTorch backend.
_ANY_FRAMEWORK: Limits = {
    "base_quantization": ["none"],
    "dora": [False],
    "rslora": [False],
    "train_modules": [()],
    "untie": [False],
    "kernel_backend": ["native"],
    "loss_chunk": [None],
    "shard": ["auto", "fsdp"],
    "optimizer": ["adamw"],
    "dtype": ["auto", "bf16", "fp32"],
    "rollout_top_k": [0],
    "rollout_top_p": [1.0],
}


@dataclass(frozen=True)
class Framework:
    """The `FRAMEWORK` of a package beside this file, whose trainer.py has the `TRAINER`."""

    # By --island-backend, the preferred one first.
    limits: Mapping[str, Limits]
    # The framework's own options for a run with this --island-backend, with those of
    # --rl-backend-arg. Raises YetoError if these contradict Yeto's, or the model cannot be trained.
    command_line: Callable[[Options, BaseFolder, str], list[str]]


@dataclass(frozen=True)
class Backend:
    name: str  # "native", "miles" or "verl".
    island_backend: str  # "torch" for native, otherwise "fsdp" or "megatron".
    reason: str = ""  # Why `auto` did not choose Miles on GPUs.

    def environment(self, options: Options) -> Environment:
        return Environment(self.name, options.rl_trainer_python, device_of(options) == "cpu")

    def describe(self, options: Options, base: BaseFolder) -> list[str]:
        """Lines for the plan."""
        if self.name == "native":
            return ["trainer: native" + (f", because {self.reason}" if self.reason else "")]
        words = _framework(self.name).command_line(options, base, self.island_backend)
        return [
            f"trainer: {self.name} with {self.island_backend}",
            f"{self.name} arguments: {shlex.join(words)}",
        ]


def choose_backend(options: Options) -> Backend:
    """Raises YetoError if the backend cannot do what the flags ask for."""
    name = options.rl_backend
    automatic = name == "auto"
    if automatic:
        name = "native" if device_of(options) == "cpu" else "miles"
    if name == "native":
        if flag := _unsupported(options, _NATIVE):
            what = f"--rl-backend native does not support {flag}"
            raise YetoError("E_CONFLICT", what, hint="remove it, or use --rl-backend miles or verl")
        return Backend("native", "torch")
    limits = _framework(name).limits
    if options.island_backend not in ("torch", *limits):
        what = f"--rl-backend {name} does not support --island-backend {options.island_backend}"
        raise YetoError("E_CONFLICT", what, hint=f"use {' or '.join(limits)}")
    refusals = []
    for kind in limits if options.island_backend == "torch" else [options.island_backend]:
        fixed_ranks: Limits = {"rl_elastic": [False]} if kind == "megatron" else {}
        flag = _unsupported(options, {**_ANY_FRAMEWORK, **fixed_ranks, **limits[kind]})
        if load_spec(options).has_values:
            flag = "a value head (--rl-algorithm ppo)"
        if flag is None:
            return Backend(name, kind)
        refusals.append(f"{name} with {kind} does not support {flag}")
    if automatic and not _unsupported(options, _NATIVE):
        return Backend("native", "torch", refusals[-1])
    hint = "remove the flag, or choose another --rl-backend or --island-backend"
    raise YetoError("E_CONFLICT", "; ".join(refusals), hint=hint)


def _framework(name: str) -> Framework:
    framework: Framework = import_module(f"yeto.rl.trainers.{name}").FRAMEWORK
    return framework


def _unsupported(options: Options, limits: Limits) -> str | None:
    """The first flag whose value is outside `limits`, as a user would write it."""
    for name, allowed in limits.items():
        value = getattr(options, name)
        if value not in allowed and (value or None) not in allowed:
            shown = f" {value}" if type(value) in (str, int, float) else ""
            return f"--{name.replace('_', '-')}{shown}"
    return None
