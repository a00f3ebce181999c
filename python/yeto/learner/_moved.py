# SPDX-License-Identifier: Apache-2.0
"""Old import paths, arguments and attributes. What they need is imported only when it is used, so
this loads no framework."""

import sys
from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from operator import attrgetter
from types import ModuleType
from typing import Any, TypeVar

_Class = TypeVar("_Class")
_TORCH, _LM = "yeto.backends.torch", "yeto.tasks.causal_lm"
_LEGACY, _FLAGS = "yeto.legacy.training", "yeto.legacy.flags"

# Old modules of yeto.learner, and the modules that have their names.
MODULES = {
    "artifact": [f"{_LM}.artifact", f"{_LM}.whole_model", "yeto.learner.manifest", _LEGACY],
    "attention": [f"{_LM}.attention"],
    "autoscale": [f"{_TORCH}.autoscale"],
    "batch": [f"{_LM}.batch"],
    "compare": [f"{_LM}.compare"],
    "data_flags": [_FLAGS],
    "evaluate": [f"{_LM}.sample", f"{_TORCH}.trainer"],
    "help": [_FLAGS],
    "judge": ["yeto.learner.evaluator", "yeto.learner.trainer", _LEGACY],
    "liger": [f"{_LM}.liger"],
    "lora": [f"{_TORCH}.lora"],
    "loss": [f"{_LM}.loss"],
    "memory": [f"{_TORCH}.memory"],
    "model": [f"{_LM}.model", f"{_LM}.layers", f"{_TORCH}.model", f"{_TORCH}.memory", _LEGACY],
    "nf4": [f"{_TORCH}.nf4"],
    "optimize": [f"{_TORCH}.optimizer", "yeto.learner.non_finite"],
    "plot": ["yeto.report.loss", "yeto.report.chart"],
    "resume": ["yeto.learner.checkpointer", "yeto.learner.recipe", f"{_TORCH}.state", _LEGACY],
    "shard": [f"{_TORCH}.shard"],
}
# Names that left a module which still exists.
NAMES = {
    "base": {"yeto.backends.pretrained": "load_config load_tokenizer stop_ids token_count"},
    "check": {"yeto.learner.cli": "run_check"},
    "cli": {f"{_LM}.task": "quiet_libraries"},
    "exchange": {
        f"{_TORCH}.mirrors": "Mirrors",
        "yeto.learner.recipe": "contract",
        _LEGACY: "host_views",
    },
    "island": {_LEGACY: "Parts load_parts"},
    "metrics": {_LEGACY: "memory_bytes"},
    "options": {_FLAGS: "OPTIMIZERS parser"},
    "ranks": {f"{_TORCH}.distributed": "Group choose_card start"},
    "targets": {_LEGACY: "check_suffixes"},
}


class _Forwarding(ModuleType):
    def __getattr__(self, name: str) -> Any:
        old = self.__name__.rpartition(".")[2]
        homes = [home for home, names in NAMES.get(old, {}).items() if name in names.split()]
        if name == "__all__" and old in MODULES:
            return [n for home in MODULES[old] for n in dir(import_module(home)) if n[0] != "_"]
        for home in homes or ([] if name.startswith("__") else MODULES.get(old, [])):
            if hasattr(import_module(home), name):
                return getattr(import_module(home), name)
        raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")


class _Loader(SourceFileLoader):
    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _Forwarding(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        if self.path:
            super().exec_module(module)


class _Finder:
    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        package, _, old = name.rpartition(".")
        if package != __package__ or not (old in MODULES or old in NAMES):
            return None
        spec = PathFinder.find_spec(name, path) or ModuleSpec(name, None)
        spec.loader = _Loader(name, spec.origin or "")
        return spec


class OldToolNames:
    """The attributes that `Tools` had in the first release."""

    adapted = property(attrgetter("trainer._model"))
    optimizer = property(attrgetter("trainer._optimizer"))
    passes = property(attrgetter("trainer._passes"))
    memory = property(attrgetter("trainer._memory"))
    keeper = property(attrgetter("checkpointer"))
    judge = property(attrgetter("evaluator"))


def takes_old_arguments(count: int, convert: str) -> Callable[[_Class], _Class]:
    """Lets a constructor also take the `count` arguments of the first release. `convert` names the
    function of yeto.legacy.training that turns them into today's."""

    def decorate(kind: Any) -> Any:
        construct = kind.__init__

        def __init__(self: Any, *ordered: Any, **named: Any) -> None:
            if len(ordered) + len(named) == count:
                ordered, named = getattr(import_module(_LEGACY), convert)(*ordered, **named), {}
            construct(self, *ordered, **named)

        kind.__init__ = __init__
        return kind

    return decorate


def install() -> None:
    sys.meta_path.insert(0, _Finder())
