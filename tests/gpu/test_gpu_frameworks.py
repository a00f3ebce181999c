# SPDX-License-Identifier: Apache-2.0
"""Miles, verl and Megatron-Core compute right on the simulated GPU, and leave it for an engine."""

import sys

import pytest
from gpu_traces import HERE, run_with_gpu
from shared import engine_envs


@pytest.mark.slow(reason="each imports a framework")
@pytest.mark.parametrize(
    "mode", ["miles megatron lora", "miles fsdp full", "verl fsdp lora", "native megatron full"]
)
def test_scores_are_right_and_offloading_changes_nothing(mode, tmp_path):
    backend, layout, tuning = mode.split()
    flags = [f"--rl-backend={backend}", f"--island-backend={layout}", f"--tuning={tuning}"]
    python, paths = sys.executable, []
    if backend == "native":
        paths.append(engine_envs.install("megatron"))
    else:
        python = engine_envs.engine_python(backend)
    run_with_gpu([HERE / "framework_values.py", *flags], tmp_path, python, paths)
