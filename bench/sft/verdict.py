# SPDX-License-Identifier: Apache-2.0
"""Whether `yeto compare` is right about real runs: three rates, and five seeds."""

from __future__ import annotations

import json
import os
import signal
import time
from itertools import combinations
from pathlib import Path
from typing import Any

from bench.figures import Figure, print_figure
from bench.sft.defaults import short_rows
from bench.sft.jobs import ONE_ISLAND, Job
from bench.sft.rows import Row, write
from bench.sft.trainers import held_out_loss

ROWS, HELD_OUT_ROWS = 96, 40
RATES = "2e-4", "2e-3", "0.1"
OVERFITTING = RATES[1]
KILLED_AT_STEP = 60
SEEDS = range(1, 6)


def small_job(base: Path, rows: list[Row], folder: Path) -> Job:
    folder.mkdir()
    chosen = short_rows(rows)
    held_out = chosen[:HELD_OUT_ROWS]
    data = write(folder / "rows.jsonl", chosen[HELD_OUT_ROWS:][:ROWS])
    flags = "--val-data", str(write(folder / "heldout.jsonl", held_out))
    return Job("SmolLM2-135M", base, data, lambda one: held_out_loss(base, one, held_out), flags)


def await_end(job: Job, name: str) -> None:
    while job.status(name)["exit"] is None:
        time.sleep(2)  # It polls, because the diverging run is meant to end with an error code.


def compare(job: Job, *names: str) -> Any:
    return json.loads(job.yeto("compare", *names, "-o", "json"))


def rates(base: Path, rows: list[Row], folder: Path) -> None:
    job = small_job(base, rows, folder)
    names = [f"lr{rate}" for rate in RATES]
    for name, rate in zip(names, RATES, strict=True):
        job.launch(name, ONE_ISLAND, "--lr", rate, "--epochs", 4)
    while ((status := job.status(f"lr{OVERFITTING}"))["global_step"] or 0) < KILLED_AT_STEP:
        time.sleep(1)  # No command waits for a step.
    os.kill(status["islands"][0]["pid"], signal.SIGKILL)
    for name in names:
        await_end(job, name)
    table = compare(job, *names)
    print(table["text"], job.yeto("status", f"lr{OVERFITTING}", "--versions"), sep="\n")
    judged = {name: job.held_out_loss(job.folder(name) / "artifacts") for name in names}
    print(f"by Transformers and PEFT: {judged}")
    if table["best"] != min(names, key=judged.__getitem__):
        raise SystemExit("sft: yeto compare has named the wrong winner")
    start = job.held_out_loss(None)
    errors = [abs(run["score"] / judged[run["name"]] - 1) for run in table["runs"]]
    errors += [abs(run["start"] / start - 1) for run in table["runs"]]
    print_figure(Figure("sft/compare_error", "relative to Transformers", limit=1e-3), [max(errors)])


def seeds(base: Path, rows: list[Row], folder: Path) -> None:
    job = small_job(base, rows, folder)
    names = [f"seed{seed}" for seed in SEEDS]
    for name, seed in zip(names, SEEDS, strict=True):
        job.launch(name, ONE_ISLAND, "--seed", seed)
        await_end(job, name)
    print(compare(job, *names)["text"])
    verdicts = [compare(job, *pair)["runs"][1]["verdict"] for pair in combinations(names, 2)]
    share = verdicts.count("worse") / len(verdicts)
    print_figure(Figure("sft/seeds_called_different", "share of the pairs of five seeds"), [share])
