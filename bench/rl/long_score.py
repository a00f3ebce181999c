# SPDX-License-Identifier: Apache-2.0
"""What `yeto launch` and TRL's GRPOTrainer learn from equally many responses of over 100 tokens, on
the task of examples/rl/arithmetic. The settings were fixed after one run of TRL with another seed,
before any run of Yeto."""

import atexit
import shutil
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path
from statistics import fmean

from bench.figures import Figure
from bench.rl.arms import EXAMPLES, YETO, Job, run, train_trl, train_yeto

TASK = EXAMPLES / "arithmetic"
SEEDS = (0, 1, 2)
UNIT = "held-out accuracy minus TRL's"
FLAGS = {
    "colocated": (),
    # A CPU engine holds one of these rounds at once. GPUs hold all three, so samples get older.
    "wide": ("--rollout-concurrency=192",),
    "fleet": ("--rl-sync-mode=async", "--rl-rollout-fleet=2*local:1xcpu", "--rl-cut-every=1"),
}


@cache
def taught_folder() -> Path:
    """A folder with the task and its taught model, which all arms of this process share."""
    folder = Path(tempfile.mkdtemp(prefix="yeto-rl-"))
    atexit.register(shutil.rmtree, folder)
    run(sys.executable, TASK / "task.py", "make", folder)
    run(
        YETO, "launch", f"--config={TASK}/sft.yaml", f"--model={folder}/untrained", "--wait",
        f"--data={folder}/sft.jsonl", f"--output={folder}/taught", YETO_HOME=f"{folder}/home",
    )  # fmt: skip
    return folder


def train(folder: Path, arm: str, seed: int) -> Path:
    """Returns the adapter, which is trained unless the folder has it."""
    out = folder / f"{arm}-{seed}"
    if (out / "adapter_model.safetensors").exists():
        return out
    inputs = folder / "taught", folder / "prompts.jsonl", f"{TASK}/grading.py:correct"
    job = Job(*inputs, prompts=8, tokens=144, rounds=40, rate=3e-4)
    if arm == "trl":
        done = train_trl(job, seed, out)
    elif arm == "fleet":
        job = replace(job, prompts=job.prompts // 2)
        done = train_yeto(job, seed, out, FLAGS[arm], kill_after=10)
    else:
        done = train_yeto(job, seed, out, FLAGS[arm])
    print(
        f"{arm}, seed {seed}: {len(done.lengths) * job.prompts * job.samples} responses of "
        f"{fmean(done.lengths):.0f} tokens in {done.seconds[-1]:.0f} CPU seconds, "
        f"mean policy lag {done.policy_lag:.2f}",
        flush=True,
    )
    return out


def accuracy_gain(arm: str) -> float:
    """The mean over the seeds."""
    folder = taught_folder()
    adapters = [train(folder, arm, seed) for seed in SEEDS]
    printed = run(sys.executable, TASK / "task.py", "score", folder, folder / "taught", *adapters)
    before, *after = (float(line.split()[0]) for line in printed.splitlines())
    print(f"{arm}: held-out accuracy {before} -> {after}", flush=True)
    return fmean(after) - before


def figures() -> Iterator[str]:
    trl = accuracy_gain("trl")
    colocated = accuracy_gain("colocated")
    yield Figure("rl/long_score", UNIT, goal=-0.02).line([colocated - trl])
    yield Figure("rl/long_score_rise", "held-out accuracy gained", goal=0.2).line([colocated])
    yield Figure("rl/long_score_wide", UNIT).line([accuracy_gain("wide") - trl])
