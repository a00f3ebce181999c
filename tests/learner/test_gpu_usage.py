# SPDX-License-Identifier: Apache-2.0
"""The GPU figures of a step's line. nvidia-smi is a script."""

import os
import time
from types import SimpleNamespace

import pytest

from yeto.learner.reporting.gpu_usage import own_devices
from yeto.learner.reporting.metrics import NAME, Metrics, read_metrics

GPUS = "echo '0, GPU-aa, 10, 100\n1, GPU-bb, 50, 300\n2, GPU-cc, 100, 200\n3, GPU-dd, [N/A], 7'"
OPTIONS = SimpleNamespace(device="cuda", seat=1, ranks=1, rl_rollout_gpus=1)


@pytest.fixture
def tool(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    (path := tmp_path / "nvidia-smi").touch(0o755)
    return lambda script: path.write_text(f"#!/bin/sh\n{script}\n")


@pytest.mark.parametrize(
    ("script", "visible", "expected"),
    [
        (GPUS, None, (0.75, 300 << 20)),
        (GPUS, "1,GPU-c,0", (0.55, 200 << 20)),
        (GPUS, "3", (None, 7 << 20)),
        (GPUS, "MIG-aa", (None, None)),
        (GPUS, "", (None, None)),
        (f"{GPUS}; exit 9", None, (None, None)),
        ("echo No devices were found", None, (None, None)),
        ("true", None, (None, None)),
    ],
)
def test_the_next_step_reports_the_own_gpus(tool, tmp_path, monkeypatch, script, visible, expected):
    tool(script)
    if visible is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    metrics = Metrics(tmp_path)
    metrics.gpus.sample(own_devices(OPTIONS))
    for line in ({"event": "eval"}, {"step": 1}, {"step": 2}):
        metrics.emit(line)
    metrics.close()
    found = [
        (one.get("gpu_util"), one.get("gpu_mem_bytes")) for one in read_metrics(tmp_path / NAME)
    ]
    assert found == [(None, None), expected, (None, None)]


def test_nothing_waits_for_a_driver_that_hangs(tool, tmp_path):
    os.mkfifo(pipe := tmp_path / "answer")
    tool(f"exec cat {pipe}")
    metrics = Metrics(None)
    with metrics.gpus.sampling(OPTIONS):
        answer = pipe.open("w")  # Returns once the tool runs.
        metrics.emit({"step": 1})
    with answer:
        answer.write("1, GPU-bb, 50, 300\n")
    deadline = time.monotonic() + 60
    while metrics.gpus.take()["gpu_util"] != 0.5:
        assert time.monotonic() < deadline
        time.sleep(0.01)  # The sampling thread cannot be joined, so this polls.
