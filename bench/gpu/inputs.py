# SPDX-License-Identifier: Apache-2.0
"""Models and rows. As a program, `MODE JOB FOLDER`, it writes the job's model, so that the
benchmark's own process never holds GPU memory."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import asdict
from importlib import import_module
from itertools import batched, pairwise
from pathlib import Path
from typing import Any, cast

from bench.gpu.arm import Arm, Example, write_json
from bench.gpu.jobs import JOBS, Job, Mode, sized
from bench.gpu.packages import ROOT

sys.path.insert(0, str(ROOT / "tests"))
real_device = import_module("shared.real_device")
real_sizes = import_module("shared.real_sizes")

_SMOKE_VOCABULARY = 32_768  # With the published one, the arms would not fit side by side.


def yeto_program() -> str:
    return os.environ.get("YETO_BIN") or str(Path(sys.executable).with_name("yeto"))


def write_model(job: Job, mode: Mode, folder: Path) -> None:
    changes = {"vocab_size": _SMOKE_VOCABULARY} if mode == "smoke" else {}
    real_sizes.write_model(job.model, folder, job.layers, mode == "rehearse", **changes)


def write_rows(arm: Arm, seed: int) -> None:
    """Writes one epoch of rows, and for the rivals the tokens that Yeto trains in each step."""
    from yeto._core.data import Plan, TokenCache

    job, rows = arm.job, Path(arm.rows)
    write = real_sizes.write_pairs if job.is_dpo else real_sizes.write_conversations
    count = job.steps * job.batch
    write(rows, count, job.shortest, job.longest, seed)
    command = [yeto_program(), "data", "build", "--model", arm.model, "--data", arm.rows]
    command += ["--training-mode", "dpo"] if job.is_dpo else []
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"yeto data build failed: {done.stderr[-1500:]}")
    plan = Plan(TokenCache(done.stdout.split()[-1]), seed=0, seq_len=job.seq_len)
    examples = [asdict(_example(one)) for one in plan.at(range(count))]
    write_json(arm.steps_file, list(batched(examples, job.batch)))


def _example(packed: Any) -> Example:
    ids = packed.ids.tolist()
    labels = [one if weight else -100 for one, weight in zip(ids, packed.weights, strict=True)]
    parts = [slice(*ends) for ends in pairwise(packed.cu_seqlens.tolist())]
    return Example([ids[part] for part in parts], [labels[part] for part in parts])


if __name__ == "__main__":
    given_mode = cast(Mode, sys.argv[1])
    write_model(sized(JOBS[sys.argv[2]], given_mode), given_mode, Path(sys.argv[3]))
