# SPDX-License-Identifier: Apache-2.0
"""Rehearsals on the CPU of what runs on a real GPU, from the folder that the archive holds."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from real_gpu.workbench import FALLBACK

import gpu_archive


def run(folder, *words, python=sys.executable):
    path = f"{Path(python).parent}{os.pathsep}{os.environ['PATH']}"
    env = {name: value for name, value in os.environ.items() if not name.startswith("YETO_")}
    env["PATH"] = path
    return subprocess.run([folder / "run", *words], env=env, capture_output=True, text=True)


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory):
    """Without the libraries, which this Python has."""
    folder = tmp_path_factory.mktemp("archive")
    gpu_archive.add_yeto(folder)
    return folder


def test_a_launch_from_the_archive_passes_the_judge(unpacked):
    done = run(unpacked, "test", "--rehearse", "dense")
    assert done.returncode == 0 and done.stdout.endswith("1 passed, 0 failed\n"), done
    results = unpacked / "build/gpu-tests/dense"
    result = json.loads((results / "result.json").read_text())
    assert 0 < result["gradient_error"] <= result["gradient_limit"] < 0.1
    assert "training finished" in (results / "dense.log").read_text()


def test_cases_that_run_out_of_time_fail_and_leave_a_result(unpacked):
    done = run(unpacked, "test", "--rehearse", "--seconds=0", "idle_experts_*")
    assert done.returncode == 1 and done.stdout.endswith("0 passed, 2 failed\n"), done
    result = unpacked / "build/gpu-tests/idle_experts_rank_1/result.json"
    assert json.loads(result.read_text())["error"] == "out of time"


@pytest.mark.parametrize(
    "line",
    [
        "warning: Liger's cross-entropy is not used: it differs from the reference",
        "attention yeto_rows does not fit this model: packed examples would attend to each other",
        "warning: after repeated crashes, these fast paths are off: liger",
        "out of memory: retrying with passes of up to 6,144 tokens",
    ],
)
def test_a_fallback_in_the_log_is_noticed(line):
    assert FALLBACK.search(f"island 0 | {line}")


@pytest.mark.release(reason="installs PyTorch 2.11 for Python 3.12, and rehearses every case")
@pytest.mark.timeout(3 * 3600)
def test_everything_runs_from_the_archive_with_the_common_packages(tmp_path):
    uv, python = Path(sys.executable).with_name("uv"), tmp_path / "venv/bin/python"
    subprocess.run([uv, "venv", "--python=3.12", tmp_path / "venv"], check=True)
    packages = gpu_archive.COMMON_PACKAGES
    subprocess.run([uv, "pip", "install", f"--python={python}", *packages], check=True)
    gpu_archive.write_archive(tmp_path / "archive.tar.xz")
    shutil.unpack_archive(tmp_path / "archive.tar.xz", tmp_path)
    for words in ("test", "--seconds=7200"), ("bench", "--only", "short_small"):
        done = run(tmp_path / gpu_archive.NAME, *words, "--rehearse", python=python)
        assert done.returncode == 0, done.stdout + done.stderr
