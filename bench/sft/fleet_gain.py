# SPDX-License-Identifier: Apache-2.0
"""What the same job teaches on other hardware, over what it teaches on one island."""

from __future__ import annotations

import json
import time
from pathlib import Path

from bench.figures import Figure, print_figure
from bench.sft.jobs import ONE_ISLAND, Job, tiny_job
from bench.sft.other_jobs import PREFERENCE_LOSSES, diffusion_job, preference_job
from yeto.learner.reporting.metrics import read_metrics

SMALL_FLEETS: dict[str, tuple[str, ...]] = {
    "two-islands": (f"2*{ONE_ISLAND}",),
    "three-islands": (f"3*{ONE_ISLAND}",),
}
FLEETS: dict[str, tuple[str, ...]] = {
    "two-ranks": (ONE_ISLAND, "--ranks=2"),
    "three-islands": (f"3*{ONE_ISLAND}",),
    "six-islands": (f"6*{ONE_ISLAND}",),
}
# The share of the run after which it is asked to stop, and the islands that continue it.
MOVES = ((0.15, 4), (0.55, 2))


def await_progress(folder: Path, share: float) -> None:
    """Or the run's end. The status would come too late for a run of a few seconds."""
    while json.loads((folder / "state.json").read_text()).get("exit") is None:
        lines = read_metrics(folder / "islands/0/metrics.jsonl")
        if any(line.get("progress", 0) >= share for line in lines):
            return
        time.sleep(0.1)  # Polling without a pause would take a core from the islands.


def moved_drop(job: Job) -> float:
    job.launch("moved", ONE_ISLAND)
    for share, islands in MOVES:
        await_progress(job.folder("moved"), share)
        job.yeto("stop-run", "moved")
        job.yeto("status", "moved", "--watch")
        print(f"{islands} islands resume at step {job.status('moved')['global_step']}", flush=True)
        job.yeto("launch", "--resume-run", "moved", "--gpu", f"{islands}*{ONE_ISLAND}")
    return job.drop("moved")


def gains(job: Job, fleets: dict[str, tuple[str, ...]], moves: bool = False) -> list[float]:
    job.launch("one-island", ONE_ISLAND)
    alone = job.drop("one-island")
    drops = [moved_drop(job)] if moves else []
    for name, fleet in fleets.items():
        job.launch(name, *fleet)
        drops.append(job.drop(name))
    return [drop / alone for drop in drops]


def measure(folder: Path) -> None:
    found = []
    for mode in PREFERENCE_LOSSES:
        found += gains(preference_job(mode, folder / mode), SMALL_FLEETS)
    found += gains(diffusion_job(folder / "diffusion"), SMALL_FLEETS)
    for rows in (200, 24_000):
        found += gains(tiny_job(rows, folder / str(rows)), FLEETS, moves=True)
    unit = "x one island's drop in held-out loss"
    print_figure(Figure("sft/fleet_gain_low", unit, goal=0.98), [min(found)])
    print_figure(Figure("sft/fleet_gain_high", unit, limit=1.02), [max(found)])
