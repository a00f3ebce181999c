# SPDX-License-Identifier: Apache-2.0
"""Runs commands on one installation of Yeto, and compares what two of them did."""

import json
import math
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load_file
from shared import warm_start
from shared.runs.lab import kill_all

TOLERANCE = 1e-3  # As in the releases' own checks. For a tensor, it is a share of its norm.
# Messages may change, and so may what names the installation or covers its version.
IGNORED_KEYS = {"notes", "warnings", "install", "inputs_sha256"}
RUN_FOLDER = re.compile(r"(/runs/[\w-]+)\.\w{6}")  # It ends with a random ID.
STEP_KEYS = "tokens", "targets", "lr", "loss"
REWARD_KEYS = "reward", "components", "truncated", "pass_at_k"


@dataclass(frozen=True)
class Installation:
    python: Path
    recipe: str

    def observe(
        self, commands: list[str], inputs: Path, folder: Path, packages: str = ""
    ) -> dict[str, Any]:
        """Runs the commands in `folder`, which becomes a copy of `inputs`. Each installation gets
        the same folder, because plans have paths."""
        if folder.exists():
            folder.rename(folder.with_name(f"{folder.name}-before"))
        shutil.copytree(inputs, folder)
        paths = (
            warm_start.python_path(str(self.python)),
            f"{folder}/examples/numpy_backend",
            packages,
        )
        env = os.environ | {
            "PATH": f"{self.python.parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            "YETO_BIN": str(self.python.with_name("yeto")),
            "YETO_PYTHON": str(self.python),
            "YETO_HOME": str(folder / "home"),
            "RECIPE": self.recipe,
        }
        env.pop("YETO_RUNS_DIR", None)
        try:
            answers = [self._run(one, f"run{at}", folder, env) for at, one in enumerate(commands)]
        finally:
            kill_all(f"YETO_HOME={folder}/home")
        runs = [link for link in folder.glob("home/runs/*") if link.is_symlink()]
        results = [*(run / "artifacts" for run in runs), *folder.iterdir()]
        return {
            "commands": answers,
            "metrics": {run.name: _metrics(run) for run in runs},
            "results": {
                str(path.relative_to(folder)): _result(path)
                for path in results
                if (path / "yeto_manifest.json").exists()
            },
        }

    def _run(self, command: str, name: str, folder: Path, env: dict[str, str]) -> dict[str, Any]:
        def shell(flags: str = "") -> dict[str, Any]:
            line = f"{command} {flags}"
            done = subprocess.run(
                line, shell=True, cwd=folder, env=env, stdin=subprocess.DEVNULL,
                capture_output=True, text=True, check=False,
            )  # fmt: skip
            if done.returncode != 0:
                print(f"{self.python}: {line}\n{done.stdout[-3000:]}{done.stderr[-3000:]}")
            elif flags.endswith("-o json"):
                text = RUN_FOLDER.sub(r"\1", done.stdout)
                return {"exit": 0, "answer": json.loads(text, object_hook=_lists_that_may_grow)}
            return {"exit": done.returncode}

        if command.startswith(("yeto launch", "yeto shape", "yeto data")):
            command += f" --recipe-version {self.recipe}"
        if command.startswith(("yeto shape", "yeto data", "yeto eval")):
            return shell("-o json")
        if not command.startswith("yeto launch"):
            return shell()
        command = command.replace(" --wait", "") + (
            "" if "--name" in command else f" --name {name}"
        )
        plan = shell("--dry-run -o json")
        # The plan is that of the command as it is. Its run must not depend on timing.
        several = len(plan.get("answer", {}).get("islands", ())) > 1
        return shell("--wait --lockstep" if several else "--wait --deterministic") | {"plan": plan}


def _lists_that_may_grow(fields: dict[str, Any]) -> dict[str, Any]:
    """A plan may get more lines, and a process more flags. Its program has another path."""
    if isinstance(fields.get("plan"), list):
        fields["plan"] = dict.fromkeys(fields["plan"], True)
    if isinstance(fields.get("argv"), list):
        fields["argv"] = dict.fromkeys(fields["argv"][1:], True)
    return fields


def _metrics(run: Path) -> dict[str, Any]:
    """Each RL round, and the evaluations before and after. Other lines are logged by time."""
    found = {}
    for line in map(json.loads, (run / "islands/0/metrics.jsonl").read_text().splitlines()):
        if "rl" in line:
            values = line | line["rl"]
            found[f"round {line['step']}"] = {
                key: values.get(key) for key in STEP_KEYS + REWARD_KEYS
            }
        elif line.get("when") in ("before", "after"):
            found[line["when"]] = {key: line.get(key) for key in ("loss", *REWARD_KEYS)}
    return found


def _result(folder: Path) -> dict[str, Any]:
    weights = {}
    for file in folder.glob("*.safetensors"):
        weights |= load_file(file)
    return {
        "files": {file.name: True for file in folder.iterdir()},
        "settings": {one.name: json.loads(one.read_text()) for one in folder.glob("*config.json")},
        "tensors": len(weights),
        "weights": weights,
    }


def differences(old: Any, new: Any, place: str = "") -> Iterator[str]:
    """Keys may be added."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in sorted(old.keys() - IGNORED_KEYS):
            if key in new:
                yield from differences(old[key], new[key], f"{place}/{key}")
            else:
                yield f"{place}/{key}: it is gone"
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from differences(*pair, f"{place}/{index}")
    elif isinstance(old, np.ndarray):
        if (old.dtype, old.shape) != (new.dtype, new.shape):
            yield f"{place}: {old.dtype}{old.shape} became {new.dtype}{new.shape}"
        elif not (distance := np.linalg.norm(new - old)) <= TOLERANCE * np.linalg.norm(old):
            yield f"{place}: a tensor of norm {np.linalg.norm(old):.3g} moved by {distance:.3g}"
    elif isinstance(old, float) and isinstance(new, float):
        if not math.isclose(old, new, rel_tol=TOLERANCE, abs_tol=1e-6):
            yield f"{place}: {old} became {new}"
    elif old != new:
        yield f"{place}: {old!r} became {new!r}"
