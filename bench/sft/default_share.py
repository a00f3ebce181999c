# SPDX-License-Identifier: Apache-2.0
"""How much of what nearby settings would teach the automatic batch and rate achieve."""

from __future__ import annotations

import json
from pathlib import Path

from bench.figures import Figure, print_figure
from bench.sft.defaults import write_short_rows
from bench.sft.jobs import ONE_ISLAND, Job, tiny_job
from bench.sft.rows import Row
from bench.sft.trainers import held_out_loss


def share(job: Job) -> float:
    job.launch("default", ONE_ISLAND)
    default = job.drop("default")
    check = json.loads((job.folder("default") / "run.json").read_text())["check"]
    print(check["training"])
    rate, batch = check["learning_rate"], check["batch_examples"]
    others = {
        "low-rate": ("--lr", rate / 3),
        "high-rate": ("--lr", rate * 3),
        "small-batch": ("--batch-examples", max(1, round(batch / 3))),
        "large-batch": ("--batch-examples", round(batch * 3)),
    }
    drops = []
    for name, flags in others.items():
        job.launch(name, ONE_ISLAND, *flags)
        drops.append(job.drop(name))
    print(f"{job.title}: {default / max(drops):.3f} of the best other drop", flush=True)
    return default / max(drops)


def measure(base: Path, rows: list[Row], folder: Path) -> None:
    # The default number of epochs was chosen on the first short rows, so these are the last.
    data, held_out = write_short_rows(rows[::-1], folder / "small")
    small = Job("SmolLM2-135M", base, data, lambda adapter: held_out_loss(base, adapter, held_out))
    shares = [share(tiny_job(24_000, folder / "tiny")), share(small)]
    figure = Figure("sft/default_share", "x the best other drop in held-out loss", goal=0.95)
    print_figure(figure, [min(shares)])
