# SPDX-License-Identifier: Apache-2.0
"""What each backend can do, and the choice among them. This imports no framework, so launch can
plan on a machine that has none."""

import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from typing import Any

from yeto.backends.megatron import layout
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
_ANY_NATIVE: Limits = {"rl_backend_arg": [None], "rl_trainer_python": [None]}
_NATIVE: Limits = {**DATA_PARALLEL_ONLY, "island_backend": ["torch"], **_ANY_NATIVE}
_NATIVE_MEGATRON: Limits = {
    **{name: values for name, values in layout.SUPPORTS.items() if name != "recipe_version"},
    "rl_elastic": [False],
    **_ANY_NATIVE,
}
_VALUE_HEAD = "a value head (--rl-algorithm ppo)"
# The features of Yeto's own PyTorch backend.
_ANY_FRAMEWORK: Limits = {
    "base_quantization": ["none"],
    "dora": [False],
    "rslora": [False],
    "train_modules": [()],
    "untie": [False],
    "kernel_backend": ["native"],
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
    island_backend: str  # "megatron"; or else "torch" for native and "fsdp" for the others.
    reason: str = ""  # Why `auto` did not choose Miles on GPUs.

    def environment(self, options: Options) -> Environment:
        return Environment(self.name, options.rl_trainer_python, device_of(options) == "cpu")

    def describe(self, options: Options, base: BaseFolder) -> list[str]:
        """Lines for the plan."""
        if self.name == "native":
            line = "trainer: native"
            if self.island_backend == "megatron":
                layout.check_model(options, base)
                line += " with megatron"
            return [line + (f", because {self.reason}" if self.reason else "")]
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
    native = "megatron" if options.island_backend == "megatron" else "torch"
    if name == "native":
        if flag := _refused_by_native(options):
            hint = "remove it, or use --rl-backend miles or verl"
            if "-parallel " in flag:
                hint = "add --island-backend megatron"
            raise YetoError("E_CONFLICT", f"--rl-backend native does not support {flag}", hint=hint)
        return Backend("native", native)
    limits = _framework(name).limits
    if options.island_backend not in ("torch", *limits):
        what = f"--rl-backend {name} does not support --island-backend {options.island_backend}"
        raise YetoError("E_CONFLICT", what, hint=f"use {' or '.join(limits)}")
    refusals = []
    for kind in limits if options.island_backend == "torch" else [options.island_backend]:
        fixed_ranks: Limits = {"rl_elastic": [False]} if kind == "megatron" else {}
        flag = _unsupported(options, {**_ANY_FRAMEWORK, **fixed_ranks, **limits[kind]})
        if load_spec(options).has_values:
            flag = _VALUE_HEAD
        if flag is None:
            return Backend(name, kind)
        refusals.append(f"{name} with {kind} does not support {flag}")
    if automatic and not _refused_by_native(options):
        return Backend("native", native, refusals[-1])
    hint = "remove the flag, or choose another --rl-backend or --island-backend"
    raise YetoError("E_CONFLICT", "; ".join(refusals), hint=hint)


def _refused_by_native(options: Options) -> str | None:
    if options.island_backend != "megatron":
        return _unsupported(options, _NATIVE)
    flag = _VALUE_HEAD if load_spec(options).has_values else _unsupported(options, _NATIVE_MEGATRON)
    return flag and f"{flag} with --island-backend megatron"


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
