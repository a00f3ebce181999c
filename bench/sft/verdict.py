# SPDX-License-Identifier: Apache-2.0
"""Whether `yeto compare` is right about real runs: the tutorial's three rates, and equal seeds."""

from __future__ import annotations

import json
import os
import shutil
import signal
import time
from itertools import combinations
from pathlib import Path
from typing import Any

from bench.figures import Figure, print_figure
from bench.sft.jobs import ONE_ISLAND, Job
from bench.sft.rows import Row
from bench.sft.trainers import held_out_loss
from yeto.learner.dataset import open_dataset, plan
from yeto.learner.options import parse

ROUTING = Path(__file__).parents[2] / "examples/data/routing.jsonl"
HELD_OUT = ("--val-rows", "40")
RATES = ("1e-4", "2e-3", "0.1")
KILLED_RATE, KILLED_AT_STEP = "2e-3", 100
SEEDS = range(1, 6)


def held_out_rows(base: Path, data: Path) -> list[Row]:
    inputs = "--model", base, "--data", data, "--cache-dir", data.parent / "cache"
    options = parse([*map(str, inputs), *HELD_OUT, "--check"])
    dataset = open_dataset(options)
    order = plan(options, dataset, validation=True)
    places = [dataset.cache.place(one.rows[0]) for one in order.at(range(order.rows))]
    lines = data.read_text().splitlines()
    return [json.loads(lines[int(place.rpartition(":")[2]) - 1]) for place in places]


def routing_job(base: Path, folder: Path) -> Job:
    folder.mkdir()
    data = Path(shutil.copy(ROUTING, folder))
    rows = held_out_rows(base, data)
    return Job("SmolLM2-135M", base, data, lambda one: held_out_loss(base, one, rows), HELD_OUT)


def await_end(job: Job, name: str) -> None:
    while job.status(name)["exit"] is None:
        time.sleep(2)


def compare(job: Job, *names: str) -> Any:
    return json.loads(job.yeto("compare", *names, "-o", "json"))


def rates(base: Path, folder: Path) -> None:
    job = routing_job(base, folder)
    names = [f"lr{rate}" for rate in RATES]
    for name, rate in zip(names, RATES, strict=True):
        job.launch(name, ONE_ISLAND, "--lr", rate, "--epochs", 6)
    while ((status := job.status(f"lr{KILLED_RATE}"))["global_step"] or 0) < KILLED_AT_STEP:
        time.sleep(1)
    os.kill(status["islands"][0]["pid"], signal.SIGKILL)
    for name in names:
        await_end(job, name)
    table = compare(job, *names)
    print(table["text"])
    judged = {name: job.held_out_loss(job.folder(name) / "artifacts") for name in names}
    print(f"by Transformers and PEFT: {judged}")
    if table["best"] != min(names, key=judged.__getitem__):
        raise SystemExit("sft: yeto compare has named the wrong winner")
    start = job.held_out_loss(None)
    errors = [abs(run["score"] / judged[run["name"]] - 1) for run in table["runs"]]
    errors += [abs(run["start"] / start - 1) for run in table["runs"]]
    print_figure(Figure("sft/compare_error", "relative to Transformers", limit=1e-3), [max(errors)])


def seeds(base: Path, folder: Path) -> None:
    job = routing_job(base, folder)
    names = [f"seed{seed}" for seed in SEEDS]
    for name, seed in zip(names, SEEDS, strict=True):
        job.launch(name, ONE_ISLAND, "--seed", seed)
        await_end(job, name)
    print(compare(job, *names)["text"])
    verdicts = [compare(job, *pair)["runs"][1]["verdict"] for pair in combinations(names, 2)]
    share = verdicts.count("worse") / len(verdicts)
    print_figure(Figure("sft/seeds_called_different", "share of the pairs of five seeds"), [share])
