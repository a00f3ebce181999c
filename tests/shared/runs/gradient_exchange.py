# SPDX-License-Identifier: Apache-2.0
"""Launches runs with --exchange gradients."""

from shared.runs.islands import RunOf

WEIGHTS = "adapter_model.safetensors"


def text_inputs(islands):
    return [
        f"--model={islands.model}",
        f"--data={islands.rows}",
        f"--val-data={islands.heldout}",
        "--seq-len=128",
    ]


def launch(islands, fleet, flags, inputs=None):
    run = "--name=run", "--output=out", f"--gpu={fleet}", "--exchange=gradients", *islands.backend
    done = islands("launch", *run, *(inputs or text_inputs(islands)), *flags.split())
    assert done.returncode == 0, done.stdout + done.stderr
    return RunOf(islands, "run", islands.folder / "out")
