# SPDX-License-Identifier: Apache-2.0
"""Goal: own machines may have any CUDA GPU. Method: a stand-in for nvidia-smi."""

import json

import pytest
from shared.runs.cli_fakes import write_program
from shared.runs.islands import islands

assert islands  # fixture


def test_a_gpu_is_taken_if_its_measured_memory_is_enough(islands):
    line = "NVIDIA A100-SXM-64GB, 65536, 535.274.02"
    write_program(islands.folder / "nvidia-smi", f"#!/bin/sh\necho {line}\n")
    islands.env["PATH"] = f"{islands.folder}:{islands.env['PATH']}"
    fleet = ",".join(f"local:1x{gpu}" for gpu in ("a100", "A100-SXM-64GB", "cuda", "a100-80gb"))
    said = islands("doctor", "--gpu", fleet).stdout
    assert said.count("the GPU is") == 1 and "(cuda-64gb), not a100-80gb" in said, said


@pytest.mark.parametrize(
    ("gpu", "memory_gb", "tflops"),
    [("h20", None, None), ("h20-96gb", 96, None), ("gh200", 96, 989)],
)
def test_the_plan_claims_only_what_is_known(islands, gpu, memory_gb, tflops):
    done = islands("shape", f"--gpu=slurm:4x{gpu}", "--model=./model", "--offline", "-o", "json")
    assert done.returncode == 0, done.stderr
    (island,) = json.loads(done.stdout)["islands"]
    assert (island["memory"]["card_gb"], island["gpu"]["tflops"]) == (memory_gb, tflops)
