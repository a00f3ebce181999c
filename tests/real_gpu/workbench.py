# SPDX-License-Identifier: Apache-2.0
"""What a case works with: models, launches that may take no fallback, and its record."""

import fcntl
import hashlib
import json
import math
import os
import re
import shutil
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress

from shared.real_sizes import write_model

import yeto
from yeto.api.command import call, environment, program

# What the learner logs when it computes in a slower way than it meant to.
FALLBACK = re.compile(
    r"warning: .*(not used|much slower)|does not fit this model|segments are not used"
    r"|fast paths are off|out of memory|using full logits|packing is disabled|Traceback"
)
_KERNEL = re.compile(r"kernel for [^:]+: ([^(]+) \(")  # The rest names those that were not taken.
_ACTIVE = "PENDING", "RUNNING"


class Workbench:
    """`out` keeps the case's results, and all cases share `scratch`. `gpu` is the value of --gpu.
    On leaving, it ends what the case has started."""

    def __init__(self, out, scratch, gpu):
        self.out, self.gpu = out, gpu
        self.folder = scratch / out.name
        self.is_rehearsal = gpu.endswith("xcpu")
        self._scratch = scratch
        self._notes = {}
        out.mkdir()

    def __enter__(self):
        self.folder.mkdir()
        os.chdir(self.folder)
        os.environ["YETO_HOME"] = str(self._scratch / "home")
        self._cleanup = ExitStack()
        self._cleanup.callback(shutil.rmtree, self.folder, ignore_errors=True)
        return self

    def __exit__(self, *_):
        self._cleanup.close()

    def note(self, **values):
        self._notes |= values
        (self.out / "result.json").write_text(json.dumps(self._notes, indent=1))

    def scaled(self, count):
        """A number of tokens, rows or steps. In a rehearsal, large ones are much smaller."""
        return min(count, round(3 * math.sqrt(count))) if self.is_rehearsal else count

    @contextmanager
    def lock(self, name):
        with open(self._scratch / f"{name}.lock", "w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield

    def shared(self, name, write):
        """A folder that `write` fills once for all cases."""
        folder = self._scratch / "shared" / name
        with self.lock(name):
            if not folder.exists():
                write(self.folder / name)
                folder.parent.mkdir(exist_ok=True)
                (self.folder / name).rename(folder)
        return folder

    def model(self, name, layers=None, **changes):
        """As `write_model`. A tiny one gets weights that are large enough for a mask to matter."""
        if self.is_rehearsal:
            changes = changes | {"tiny": True, "initializer_range": 0.1}
            changes.pop("vocab_size", None)
        key = hashlib.sha256(repr((layers, changes)).encode()).hexdigest()[:8]
        return self.shared(f"{name}-{key}", lambda to: write_model(name, to, layers, **changes))

    def launch(self, suffix="", **flags):
        """Starts a run that delivers into a folder of its name."""
        name = self.out.name.replace("_", "-") + suffix
        fixed = {"gpu": self.gpu, "cluster_prefix": name, "output": self.folder / name}
        if self.is_rehearsal:
            fixed["dtype"] = "bf16"
        run = yeto.launch(**fixed | flags, notify="off")
        self._cleanup.callback(self._keep_and_end, run)
        return run

    def _keep_and_end(self, run):
        with suppress(yeto.YetoError):
            (self.out / f"{run.name}.log").write_text(run.logs())
            (self.out / f"{run.name}.metrics.json").write_text(json.dumps(run.metrics()))
            (self.out / f"{run.name}.status.json").write_text(json.dumps(run.status(), indent=1))
        run.down()

    def train(self, suffix="", kernels=(), **flags):
        run = self.launch(suffix, **flags)
        self.finish(run, kernels)
        return run

    def finish(self, run, kernels=(), restarts=0):
        """Waits for a result that took no fallback. On a GPU, it must use `kernels`."""
        if not restarts:  # A crash need not use up the time with its restarts.
            self.wait_until(run, lambda: run.status()["state"] not in _ACTIVE)
        status = run.wait(progress=False)
        _check_restarts(run, restarts)
        fallbacks = list(filter(FALLBACK.search, run.logs().splitlines()))
        assert not fallbacks, f"a fallback: {fallbacks[0]}"
        assert status["exit"] == 0, f"the run has ended with {status['exit']}"
        taken = sorted(set(_KERNEL.findall(run.logs())))
        self.note(kernels=taken)
        missing = [name for name in kernels if not any(name in one for one in taken)]
        assert self.is_rehearsal or not missing, f"the run has not used {missing}"
        for step in steps_of(run):
            assert not step.get("skipped"), f"a step was skipped: {step}"
            assert math.isfinite(step["loss"] + step.get("grad_norm", 0)), step

    def wait_until(self, run, condition, restarts=0):
        while True:
            status = run.status()
            if condition():
                return
            assert status["state"] in _ACTIVE, f"the run has ended: {status['problems']}"
            _check_restarts(run, restarts)
            time.sleep(1)  # The run has its own processes.

    def start(self, *words, **more):
        """A command of `yeto` in the background."""
        child = subprocess.Popen([program(), *map(str, words)], env=environment(), **more)
        self._cleanup.callback(child.terminate)
        return child


def _check_restarts(run, allowed):
    state = json.loads((run.folder / "state.json").read_text())
    processes = [*state["islands"], *state.get("joined", ()), state["syncer"]]
    found = sum(one["restarts"] for one in processes)
    assert found <= allowed, f"{found} restarts: {[one['failure'] for one in processes]}"


def steps_of(run):
    return [line for line in run.metrics() if "event" not in line]


def evaluations_of(run):
    return [line for line in run.metrics() if line.get("event") == "eval"]


def result_of(run):
    return run.status()["artifact"]


def versions_of(run):
    """Each has its `step`, `score` and `place`."""
    return call("status", {"versions": True}, str(run.folder))["rows"]
