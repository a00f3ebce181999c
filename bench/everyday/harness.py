# SPDX-License-Identifier: Apache-2.0
"""Declares cases, and measures their commands and functions."""

import os
import pickle
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from shared.engine_envs import LOOPBACK_ONLY

from bench.everyday import ROOT
from bench.figures import Figure

# A small parent, since what a process held before it became another program counts as its memory.
# It adopts orphans, such as a run's controller, so that their time counts too.
_METER = """
import ctypes, os, resource, sys
PR_SET_CHILD_SUBREAPER = 36
ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)
first = os.posix_spawnp(sys.argv[2], sys.argv[2:], os.environ)
status = os.waitpid(first, 0)[1]
try:
    while True:
        os.wait()
except ChildProcessError:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
with open(sys.argv[1], "w") as file:
    print(used.ru_utime + used.ru_stime, used.ru_maxrss * 1024, file=file)
sys.exit(status != 0)
"""
_CALL = """
import os, pickle, sys, time
with open("call.pickle", "rb") as file:
    function, arguments = pickle.load(file)
untimed = time.process_time()
if callable(timed := function(*arguments)):
    untimed = time.process_time() + sum(os.times()[2:4])
    timed()
with open("untimed", "w") as file:
    print(untimed, file=file)
os._exit(0)
"""


@dataclass(frozen=True)
class Cost:
    seconds: float  # CPU time of all processes.
    peak_bytes: float  # Of the largest process.

    def __str__(self) -> str:
        return f"{self.seconds:6.2f} s {self.peak_bytes / 1e6:5.0f} MB"


class Work:
    """An empty folder in which one case runs at one size, without a network."""

    def __init__(self, folder: Path, inputs: Path) -> None:
        self.folder, self._inputs = folder, inputs
        self.environment = os.environ | {
            "YETO_HOME": str(folder / "home"),
            "YETO_RUNS_DIR": str(folder / "runs"),
            "PYTHONPATH": str(ROOT),
            "HF_HUB_OFFLINE": "1",
        }

    def input(self, write: Callable[..., None], *arguments: object, suffix: str = "") -> Path:
        """The file or folder that `write(path, *arguments)` makes. All cases share it."""
        name = "-".join([write.__name__, *(Path(str(one)).name for one in arguments)])
        path = self._inputs / (name + suffix)
        if not path.exists():
            self._inputs.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=self._inputs) as draft:
                write(Path(draft, path.name), *arguments)
                Path(draft, path.name).rename(path)
        return path

    def forget_caches(self) -> None:
        shutil.rmtree(self.folder / "home", ignore_errors=True)

    def yeto(self, *words: object) -> Cost:
        return self.command(os.environ["YETO_BIN"], *words)

    def python(self, function: Callable[..., object], *arguments: object) -> Cost:
        """Calls a module's function in a new process. If it returns a function, that is called
        too, and only that call is timed."""
        (self.folder / "call.pickle").write_bytes(pickle.dumps((function, arguments)))
        cost = self.command(sys.executable, "-c", _CALL)
        return Cost(cost.seconds - float((self.folder / "untimed").read_text()), cost.peak_bytes)

    def command(self, *words: object) -> Cost:
        meter = [*LOOPBACK_ONLY, sys.executable, "-S", "-c", _METER, "cost"]
        done = subprocess.run(
            [*meter, *map(str, words)], cwd=self.folder, env=self.environment, check=False,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
        if done.returncode != 0:
            raise SystemExit(f"{words} failed\n{done.stdout[-4000:].decode(errors='replace')}")
        return Cost(*map(float, (self.folder / "cost").read_text().split()))


Costs = tuple[Cost, Cost | None]  # Yeto's, and the baseline's if a library does the job.
Measure = Callable[[Work, int], Costs]


@dataclass(frozen=True)
class Case:
    name: str
    sizes: tuple[int, ...]
    measure: Measure
    figure: Figure | None


CASES: dict[str, Case] = {}


def case(*sizes: int, limit: float | None = None, unit: str = "") -> Callable[[Measure], Measure]:
    """With a `limit`, the ratio at the last size is a figure of its own, named like the function.
    The other cases make up `everyday/worst`."""

    def declare(measure: Measure) -> Measure:
        name = measure.__name__
        figure = None if limit is None else Figure(f"everyday/{name}", unit, limit=limit)
        CASES[name] = Case(name, sizes, measure, figure)
        return measure

    return declare
