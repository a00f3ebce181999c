# SPDX-License-Identifier: Apache-2.0
"""A run that overfits, and the weights of its versions."""

import json
import math
import os
import random
import shutil
from contextlib import contextmanager

import numpy as np
from safetensors.numpy import load_file

from shared.models.chat_fixtures import talk, write_rows
from shared.runs.backend import FOLDERS
from shared.runs.islands import RunOf
from shared.runs.resuming import succeed

OVERFIT = (
    "--tuning=full --lr=1e-2 --batch-examples=4 --max-steps=200 --eval-steps=10 "
    "--early-stop=patience=4"
)
GATED = "--island-backend=gated_torch"


def write_noise(yeto):
    """Answers of random words: their vocabulary can be learned, and the rest only memorized."""
    words, draw = "red green blue cat dog sun".split(), random.Random(0)
    rows = [talk(f"Question {i}?", " ".join(draw.choices(words, k=6))) for i in range(16)]
    write_rows(yeto.rows, rows[:8])
    write_rows(yeto.heldout, rows[8:])


def launch(yeto, name, fleet, flags):
    inputs = f"--model={yeto.model}", f"--data={yeto.rows}", f"--val-data={yeto.heldout}"
    output = yeto.folder / f"{name}-out"
    place = f"--name={name}", f"--gpu={fleet}", f"--output={output}"
    succeed(yeto, "launch", *place, *inputs, *yeto.backend, *flags.split())
    return RunOf(yeto, name, output)


def close_gates(yeto, *steps):
    yeto.use_torch()
    yeto.env["PYTHONPATH"] += f"{os.pathsep}{FOLDERS / 'backends'}"
    yeto.env["YETO_TEST_GATES"] = str(yeto.folder / "gates")
    for step in steps:
        (yeto.folder / f"gates/{step}").mkdir(parents=True)


@contextmanager
def at_gate(run, step):
    """Gives the process that has just evaluated this step."""
    gate = run.islands.folder / f"gates/{step}"
    run.until(lambda: any(gate.iterdir()) or run.json("state.json").get("artifact"), f"step {step}")
    yield int(next(gate.iterdir()).name)
    shutil.rmtree(gate)


def listed(run, *flags, with_start=False):
    text = succeed(run.islands, "status", run.name, "--versions", "-o", "json", *flags)
    rows = json.loads(text)["rows"]
    return {row["version"]: row for row in rows if with_start or row["version"] != "start"}


def export(run, version):
    folder = run.islands.folder / f"{run.name}-at-{version}"
    if not folder.exists():
        succeed(run.islands, "export", f"{run.name}@{version}", "--out", folder)
    return folder


def distance(*folders):
    ones, others = (load_file(next(folder.glob("*model.safetensors"))) for folder in folders)
    return math.hypot(*(np.linalg.norm(ones[name] - others[name]) for name in ones))
