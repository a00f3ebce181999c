# SPDX-License-Identifier: Apache-2.0
"""`yeto shape` for tests: with a home of its own, and offline unless a test says otherwise."""

import json
import os
import shlex
import subprocess
from pathlib import Path
from typing import Any

import pytest

from shared.runs.cli_fakes import write_program

CONFIG = {
    "model_type": "llama",
    "num_hidden_layers": 32,
    "hidden_size": 4096,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "intermediate_size": 14336,
    "vocab_size": 128256,
    "tie_word_embeddings": False,
}
WORK = "p33/s11/lora/none/auto"  # as a learner calls the training of that model


@pytest.fixture
def model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("YETO_HOME", str(tmp_path / "home"))
    folder = tmp_path / "Large-8B"
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(CONFIG))
    return str(folder)


def yeto(*args: str, env: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    program = os.environ.get("YETO_BIN")
    assert program, "YETO_BIN must name the yeto executable (a build has it in apps/yeto/)"
    return subprocess.run(
        [program, *args], capture_output=True, text=True, timeout=900, check=False, env=env
    )


def shape(*args: str, env: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    return yeto("shape", *args, *([] if "--no-offline" in args else ["--offline"]), env=env)


def answer(*args: str, env: dict[str, str] | None = None, code: int = 0) -> dict[str, Any]:
    done = shape(*args, "-o", "json", env=env)
    assert done.returncode == code, done.stderr + done.stdout
    return json.loads(done.stdout)


def printed_launch(text):
    (line,) = (line for line in text.splitlines() if line.startswith("to launch"))
    return [word for word in shlex.split(line)[4:] if word != "--offline"]


@pytest.fixture
def dry_run(lab, cloud):
    """On a stand-in cloud without a network. No learner checks the model, which has no files."""
    python = lab.env["YETO_PYTHON"]
    script = f"""#!/bin/sh
case "$*" in *--check*) echo '{{"schema": "yeto.check/1", "rows": 3}}'; exit 0;; esac
exec {python} "$@"
"""
    lab.env["YETO_PYTHON"] = str(write_program(lab.folder / "python-without-check", script))
    return lambda *args: lab(*args, "--data=rows.jsonl", "--offline", "--dry-run", "-o", "json")
