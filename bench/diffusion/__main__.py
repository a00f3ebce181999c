# SPDX-License-Identifier: Apache-2.0
"""The diffusion learner against a plain Diffusers and PEFT loop: docs/benchmarks/diffusion.md.

make bench BENCH=diffusion        scripts/bench diffusion -- --runs 1
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from bench.figures import Figure, print_figure

ARMS = ("yeto", "encoding", "cached")


@dataclass(frozen=True)
class Arm:
    losses: list[float]
    first_step_s: float  # CPU seconds from the start of the process.
    step_s: float
    peak_kib: int


def python(*words: str) -> None:
    done = subprocess.run([sys.executable, *words], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise SystemExit(done.stdout + done.stderr)


def run_arm(name: str, folder: Path) -> Arm:
    python("-m", "bench.diffusion.arms", name, str(folder))
    found = json.loads((folder / f"{name}.json").read_text())
    ends = [step["cpu_s"] for step in found["steps"]]
    step_s = statistics.median(end - begin for begin, end in pairwise(ends))
    arm = Arm([step["loss"] for step in found["steps"]], ends[0], step_s, found["peak_kib"])
    print(f"{name}: {step_s:.2f} s per step, {arm.peak_kib >> 10} MiB", flush=True)
    return arm


def measure(model: str, runs: int) -> None:
    """The goals are for the first model. The other one shows where caches save least."""
    with tempfile.TemporaryDirectory() as folder:
        # A child starts with the peak memory of its parent, so this process loads no model.
        python("-m", "bench.diffusion.models", model, folder)
        rounds = [[run_arm(name, Path(folder)) for name in ARMS] for _ in range(runs)]
    suffix = "" if model == "sd3" else f"_{model}"

    def tell(name: str, unit: str, values: list[float], **bounds: float) -> None:
        print_figure(
            Figure(f"diffusion/{name}{suffix}", unit, **({} if suffix else bounds)), values
        )

    tell("speed", "x plain loop", [b.step_s / a.step_s for a, b, _ in rounds], goal=1.3)
    tell("memory", "x plain loop", [a.peak_kib / b.peak_kib for a, b, _ in rounds], limit=0.7)
    tell("speed_cached", "x cached loop", [c.step_s / a.step_s for a, _, c in rounds], goal=1)
    tell("first_step", "x cached loop", [a.first_step_s / c.first_step_s for a, _, c in rounds])
    differences = [
        max(abs(ours / theirs - 1) for ours, theirs in zip(a.losses, b.losses, strict=True))
        for a, b, _ in rounds
    ]
    tell("loss_difference", "relative, largest step", differences, limit=1e-4)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--models", default="sd3,sd15", help="empty: only count encodings")
    flags = parser.parse_args()
    for one in filter(None, flags.models.split(",")):
        measure(one, flags.runs)
    subprocess.run([sys.executable, "-m", "bench.diffusion.fleet", str(flags.runs)], check=True)
