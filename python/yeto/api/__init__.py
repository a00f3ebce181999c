# SPDX-License-Identifier: Apache-2.0
"""The Python API, a thin layer on the executable. Users import its names from `yeto`."""

from __future__ import annotations

import os
from os import PathLike
from typing import TYPE_CHECKING, Any, Unpack

from yeto.api.answers import generate
from yeto.api.command import call
from yeto.api.comparison import ComparedRun, Comparison
from yeto.api.run import Run
from yeto.errors import YetoError

if TYPE_CHECKING:
    from yeto.api.keywords import EvalFlags, LaunchFlags, MergeFlags, ShapeFlags

__all__ = [
    "ComparedRun",
    "Comparison",
    "Run",
    "YetoError",
    "compare",
    "eval",
    "generate",
    "launch",
    "merge",
    "shape",
]


def launch(**flags: Unpack[LaunchFlags]) -> Run:
    """Checks a run and starts it in the background, where it outlives this process.

    The keywords are the flags of `yeto launch`, with underscores. `data` and `val_data` also take
    a list of rows, a DataFrame or a `datasets.Dataset`. Renting machines asks in a terminal, and
    otherwise needs `yes=True`. Raises YetoError if the run is refused.
    """
    if isinstance(parent := flags.get("branch_from"), Run):
        flags["branch_from"] = parent.status()["artifact"]
        if not flags["branch_from"]:
            raise YetoError(
                "E_NOT_FOUND", f"run {parent.name} has no result; call its wait() first"
            )
    return Run(call("launch", flags)["folder"])


def shape(**flags: Unpack[ShapeFlags]) -> dict[str, Any]:
    """Estimates memory, speed and cost of a fleet, or finds the best one, as `yeto shape -o json`.
    Raises YetoError if no fleet can train the job."""
    return call("shape", flags)


def compare(*runs: Run | str | PathLike[str]) -> Comparison:
    """The table of `yeto compare`, for runs, their names or their folders. Without any, it is of
    the newest runs. Raises YetoError if a run is not found."""
    if not all(isinstance(run, str | PathLike) for run in runs):
        what = "compare takes each run as an argument of its own"
        raise YetoError("E_TYPE", what, hint="for a list, write yeto.compare(*runs)")
    return Comparison.from_json(call("compare", {}, *map(os.path.expanduser, runs)))


def merge(
    adapter: Run | str | PathLike[str], out: str | PathLike[str], **flags: Unpack[MergeFlags]
) -> dict[str, Any]:
    """Merges a LoRA adapter into its base model, and returns the report of `yeto merge -o json`.
    `adapter` is a run or its name, a folder, or a Hub ID with an optional @revision."""
    return call("merge", {"adapter": adapter, "out": out, **flags})


def eval(
    result: Run | str | PathLike[str] | None = None,
    *others: Run | str | PathLike[str],
    **flags: Unpack[EvalFlags],
) -> dict[str, Any]:
    """Compares results with each other and with the first one's base model, and returns the report
    of `yeto eval -o json`. Each result and `against` are as `adapter` in `merge`. `data` and
    `reward_function` take what they take in `launch`. A server at `url` needs no `result`."""
    results = [one for one in (result, *others) if one is not None]
    if not all(isinstance(one, str | PathLike) for one in results):
        what = "eval takes each result as an argument of its own"
        raise YetoError("E_TYPE", what, hint="for a list, write yeto.eval(*results)")
    return call("eval", flags, *(os.fspath(one) for one in results))
