# SPDX-License-Identifier: Apache-2.0
"""Finds the backend that --island-backend names. It is imported by name, so that the learner
depends on no framework."""

import inspect
import pkgutil
import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any

from yeto.errors import YetoError
from yeto.learner.checks.capabilities import trainer_of
from yeto.learner.options import Options
from yeto.learner.trainer import Trainer

_BUILT_IN = "yeto.backends"


def find_backend(name: str) -> type[Trainer]:
    """The trainer class of a folder in yeto/backends, or of the module with this import path.
    Raises YetoError (E_USAGE) if there is no such module or if it is not a backend."""
    built_in = [entry.name for entry in pkgutil.iter_modules(import_module(_BUILT_IN).__path__)]
    path = f"{_BUILT_IN}.{name}.trainer" if name in built_in else name
    flag = f"--island-backend {name}"
    choices = f"use {', '.join(built_in)}, or a module's import path, such as my_package.backend"
    if not all(part.isidentifier() for part in path.split(".")):
        raise YetoError("E_USAGE", f"{flag} is not the import path of a module", hint=choices)
    try:
        module = import_module(path)
    except ModuleNotFoundError as error:
        if name in built_in:
            raise  # the caller names the missing extra
        if f"{path}.".startswith(f"{error.name}."):
            hint = f"{choices}; install that module or add its folder to PYTHONPATH"
            raise YetoError("E_USAGE", f"{flag}: no such module", sys.executable, hint) from error
        what = f"{flag} needs the module {error.name}, which is not installed"
        raise YetoError("E_SETUP", what, sys.executable, "install it with pip") from error
    trainer = getattr(module, "TRAINER", None)
    if not (isinstance(trainer, type) and issubclass(trainer, Trainer)):
        hint = "the module must set TRAINER to a subclass of yeto.learner.trainer.Trainer"
        raise YetoError("E_USAGE", f"{flag} is not a backend", module.__file__ or "", hint)
    if inspect.isabstract(trainer):
        missing = ", ".join(sorted(trainer.__abstractmethods__))
        hint = f"implement these methods of {trainer.__name__}: {missing}"
        raise YetoError("E_USAGE", f"{flag} is incomplete", module.__file__ or "", hint)
    return trainer


def load_backend(options: Options) -> type[Trainer]:
    """The backend of these options. Raises YetoError (E_CONFLICT) for one that it cannot honour."""
    trainer = find_backend(options.island_backend)
    supports = dict(trainer.supports)
    if options.exchanges_gradients:
        supports.pop("optimizer", None)  # It is the syncer's.
        if not trainer.supports_gradients():
            supports["exchange"] = ["weights"]
    refuse_unsupported(options, supports)
    trainer_of(options, {})
    return trainer


def refuse_unsupported(options: Options, supports: Mapping[str, Sequence[Any]]) -> None:
    """Raises YetoError (E_CONFLICT) for the first option whose value is not among `supports`."""
    for name, values in supports.items():
        value = getattr(options, name)
        if value not in values and (name, value) != ("kernel_backend", "auto"):
            flag = "--" + name.replace("_", "-")
            choices = " or ".join(f"{flag} {choice}" for choice in values if choice)
            raise YetoError(
                "E_CONFLICT",
                f"--island-backend {options.island_backend} does not support {flag}"
                + (f" {value}" if choices else ""),
                hint=f"use {choices}" if choices else f"remove {flag}",
            )
