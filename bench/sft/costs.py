# SPDX-License-Identifier: Apache-2.0
"""What the parts around a step cost: token cache, 4-bit base, boundary and snapshots."""

from __future__ import annotations

import itertools
import os
import statistics
import time
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM

from bench.figures import Figure, print_figure
from bench.sft.arms import marked_tokenizer
from bench.sft.rows import Row, render, write
from bench.sft.trainers import Contest, run
from yeto.backends.torch import nf4
from yeto.learner.reporting.metrics import read_metrics

CACHE_ROWS = 30_000
CACHE_BATCH = 256  # rows that a worker gets at a time


def cache_build(base: Path, rows: list[Row], runs: int, folder: Path) -> None:
    """The whole command with one worker, against tokenising the rendered text on one thread."""
    many = list(itertools.islice(itertools.cycle(rows), CACHE_ROWS))
    source, tokenizer = write(folder / "many.jsonl", many), marked_tokenizer(base)
    texts, encode = (
        [render(tokenizer, row) for row in many],
        tokenizer.backend_tokenizer.encode_batch,
    )
    ratios = []
    for turn in range(runs):
        begin = time.perf_counter()
        for first in range(0, len(texts), CACHE_BATCH):
            encode(texts[first : first + CACHE_BATCH], add_special_tokens=False)
        middle = time.perf_counter()
        run(os.environ["YETO_BIN"], "data", "build", "--model", base, "--data", source,
            "--stream-workers", 1, "--cache-dir", folder / f"cache-{turn}")  # fmt: skip
        ratios.append((middle - begin) / (time.perf_counter() - middle))
    print_figure(Figure("sft/cache_build", "x encode_batch", goal=0.8, aim=0.95), ratios)


def first_preview(base: Path, rows: list[Row], runs: int, folder: Path) -> None:
    source, seconds = write(folder / "few.jsonl", rows[:400]), []
    for turn in range(runs):
        begin = time.perf_counter()
        run(os.environ["YETO_BIN"], "data", "preview", "--model", base, "--data", source,
            "--cache-dir", folder / f"preview-{turn}")  # fmt: skip
        seconds.append(time.perf_counter() - begin)
    print_figure(Figure("sft/preview", "s", limit=3), seconds)


def first_step(base: Path, rows: list[Row], runs: int, folder: Path) -> None:
    """The first start makes the token cache and is not counted."""
    contest = Contest(base, rows, 1, folder / "start")
    seconds = [contest.train("yeto", turn)["start_s"] for turn in range(runs + 1)]
    print_figure(Figure("sft/first_step", "s beyond model load", limit=2, aim=0.5), seconds[1:])


def nf4_bytes(base: Path) -> None:
    blocks = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32).model.layers
    layers = [one for one in blocks.modules() if isinstance(one, torch.nn.Linear)]
    packed = sum(kept.nbytes for one in layers for kept in nf4.Nf4Linear(one, True).buffers())
    figure = Figure("sft/nf4_bytes", "x fp32", limit=0.14, aim=0.13)
    print_figure(figure, [packed / sum(one.weight.nbytes for one in layers)])


def boundary_and_snapshots(base: Path, rows: list[Row], folder: Path) -> None:
    """One island and a syncer. Steps have 256 tokens only, so each fixed cost weighs much."""
    yeto, runs = os.environ["YETO_BIN"], folder / "runs"
    os.environ["YETO_RUNS_DIR"] = str(runs)
    run(yeto, "launch", "--gpu", "local:1xcpu", "--cluster-prefix", "bench", "--model", base,
        "--data", write(folder / "island.jsonl", rows[:400]), "--cache-dir", folder / "cache",
        "--seq-len", 256, "--batch-tokens", 256, "--log-every", 1, "--sync-interval-steps", 24,
        "--total-steps", 32, "--snapshot-every", 30, "--snapshot-keep", 100)  # fmt: skip
    try:
        run(yeto, "logs", "bench", "--follow")
    finally:
        run(yeto, "down", "bench")
    island = runs / "bench" / "islands" / "0"
    steps = [line for line in read_metrics(island / "metrics.jsonl") if "step_s" in line]
    pushes = sum(line.get("pushes", 0) for line in steps)
    # A snapshot is staged and written in the step that follows it.
    saved = {int(path.name.removeprefix("step-")) for path in island.glob("snapshots/step-*")}
    writing = [line["tok_s"] for line in steps if line["step"] - 1 in saved]
    print(f"island: {len(steps)} steps, {pushes} pushes, {len(writing)} snapshots meanwhile")
    if not (pushes and writing):
        raise SystemExit(f"sft: nothing to measure\n{run(yeto, 'logs', 'bench')}")
    shares = [100 * line["boundary_ms"] / 1000 / line["step_s"] for line in steps]
    cuts = statistics.quantiles(shares, n=100, method="inclusive")
    print_figure(Figure("sft/boundary_p50", "% of a step", limit=1, aim=0.2), [cuts[49]])
    print_figure(Figure("sft/boundary_p99", "% of a step", limit=5, aim=2), [cuts[98]])
    usual = statistics.median(line["tok_s"] for line in steps)
    rise = Figure("sft/snapshot", "x a step without", limit=1.1, aim=1.03)
    print_figure(rise, [usual / one for one in writing])
