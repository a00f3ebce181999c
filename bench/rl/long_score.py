# SPDX-License-Identifier: Apache-2.0
"""What `yeto launch` and TRL's GRPOTrainer learn from equally many responses of over 100 tokens, on
the task of examples/rl/arithmetic. The settings were fixed after one run of TRL with another seed,
before any run of Yeto."""

import sys
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from bench.figures import Figure
from bench.rl.arms import EXAMPLES, YETO, Job, run, train_trl, train_yeto

TASK = EXAMPLES / "arithmetic"
ARMS, SEEDS = ("trl", "colocated", "fleet"), (0, 1, 2)
FLEET = ("--rl-sync-mode=async", "--rl-rollout-fleet=2*local:1xcpu", "--rl-cut-every=1")


def teach(folder: Path) -> None:
    run(sys.executable, TASK / "task.py", "make", folder)
    run(
        YETO, "launch", f"--config={TASK}/sft.yaml", f"--model={folder}/untrained", "--wait",
        f"--data={folder}/sft.jsonl", f"--output={folder}/taught", YETO_HOME=f"{folder}/home",
    )  # fmt: skip


def train(folder: Path, arm: str, seed: int) -> str:
    inputs = folder / "taught", folder / "prompts.jsonl", f"{TASK}/grading.py:correct"
    job, out = Job(*inputs, prompts=8, tokens=144, rounds=40, rate=3e-4), folder / f"{arm}-{seed}"
    if arm == "fleet":
        job = replace(job, prompts=job.prompts // 2)
        done = train_yeto(job, seed, out, FLEET, kill_after=10)
    else:
        done = (train_trl if arm == "trl" else train_yeto)(job, seed, out)
    return (
        f"{arm}, seed {seed}: {len(done.lengths) * job.prompts * job.samples} responses of "
        f"{fmean(done.lengths):.0f} tokens in {done.seconds[-1]:.0f} CPU seconds"
    )


def compare(folder: Path) -> Iterator[str]:
    adapters = [folder / f"{arm}-{seed}" for arm in ARMS for seed in SEEDS]
    printed = run(sys.executable, TASK / "task.py", "score", folder, folder / "taught", *adapters)
    values = (float(line.split()[0]) for line in printed.splitlines())
    before, scores = next(values), {arm: [next(values) for _ in SEEDS] for arm in ARMS}
    for arm in ARMS:
        yield f"{arm}: held-out accuracy {before} -> {scores[arm]}"
    trl, colocated, fleet = (fmean(scores[arm]) for arm in ARMS)
    unit = "held-out accuracy minus TRL's"
    yield Figure("rl/long_score", unit, goal=-0.02).line([colocated - trl])
    yield Figure("rl/long_score_fleet", unit, goal=-0.04).line([fleet - trl])
    rise = Figure("rl/long_score_rise", "held-out accuracy gained", goal=0.2)
    yield rise.line([colocated - before])


def figures() -> Iterator[str]:
    with tempfile.TemporaryDirectory(prefix="yeto-rl-") as temporary:
        teach(folder := Path(temporary))
        yield from (train(folder, arm, seed) for seed in SEEDS for arm in ARMS)
        yield from compare(folder)
