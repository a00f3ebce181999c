# SPDX-License-Identifier: Apache-2.0
"""What a config's `save_steps` with `save_total_limit: 1` costs on a rented machine.

The machine is one of the tests' stand-in cloud, in a network namespace. Its steps only take time,
and its link to the controller is so slow that the upload of a version takes four intervals.
"""

import json
import os
import sys
from pathlib import Path

from bench.figures import Figure, print_figure

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
from shared.clouds.rented_fleet import limit_uploads, set_up_cloud
from shared.models.chat_fixtures import make_model
from shared.runs.islands import RunOf
from shared.runs.lab import Lab
from shared.runs.resuming import succeed

STEPS, SAVE_STEPS, STEP_S = 60, 10, 0.3
UPLOAD_INTERVALS = 4
VERSION_BYTES = 2_100_000  # An adapter of rank 64 for a head of 8,000 tokens.
CONFIG = f"""model_name_or_path: ./model
dataset_name: rows.jsonl
use_peft: true
lora_r: 64
lora_dropout: 0
lora_target_modules: [lm_head]
max_steps: {STEPS}
"""
SAVE_KEYS = f"save_strategy: steps\nsave_steps: {SAVE_STEPS}\nsave_total_limit: 1\n"
SAVE_FLAGS = f"--save-steps={SAVE_STEPS}", "--save-total-limit=1"


def measure(runs: int, folder: Path) -> None:
    os.environ.setdefault("YETO_BIN", str(Path(sys.executable).with_name("yeto")))
    translated, explicit = [], []
    for run in range(runs):
        plain = _training_seconds(folder / f"plain-{run}", CONFIG)
        translated.append(_training_seconds(folder / f"keys-{run}", CONFIG + SAVE_KEYS) / plain)
        explicit.append(_training_seconds(folder / f"flags-{run}", CONFIG, *SAVE_FLAGS) / plain)
    unit = "x the time without saving"
    print_figure(Figure("sft/save_steps_time", unit, limit=1.05), translated)
    print_figure(Figure("sft/save_steps_flags_time", unit), explicit)


def _training_seconds(folder: Path, config: str, *flags: str) -> float:
    """From the end of the first step to the end of the last."""
    folder.mkdir()
    lab = Lab(folder)
    try:
        set_up_cloud(lab)
        make_model(lab.model, vocab_size=8000)
        lab.env["PACED_STEP_SECONDS"] = str(STEP_S)
        limit_uploads(lab, VERSION_BYTES / (UPLOAD_INTERVALS * SAVE_STEPS * STEP_S))
        (folder / "sft.yaml").write_text(config)
        rented = "--gpu=aws:1xl4@us-west-2", "--offline", "-y", "--name=job", "--output=job"
        succeed(lab, "launch", "--config=sft.yaml", "--log-every=1", *rented, *lab.backend, *flags)
        run = RunOf(lab, "job", folder / "job")
        run.expect_end("SUCCEEDED")
        lines = (run.folder / "islands/0/metrics.jsonl").read_text().splitlines()
        times = [line["ts"] for line in map(json.loads, lines) if "event" not in line]
        return float(times[-1] - times[0])
    finally:
        lab.close()
