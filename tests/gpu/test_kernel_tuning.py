# SPDX-License-Identifier: Apache-2.0
"""Kernels are tuned at the size that they train at."""

import json

import pytest
from gpu_models import model_folder
from gpu_traces import HERE, run_with_gpu


@pytest.mark.slow(reason="starts a simulated GPU of its own")
def test_the_first_launch_is_about_as_large_as_a_training_pass(tmp_path):
    rows = ({"question": str(number), "answer": "z" * 400} for number in range(100))
    (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    model = model_folder("qwen3.5-4-layers", tmp_path)
    flags = [f"--model={model}", "--data=rows.jsonl", "--out-dir=out", "--batch-examples=4"]
    output = run_with_gpu([HERE / "first_launches.py", *flags], tmp_path)
    launches = json.loads(output.splitlines()[-1])
    assert len(launches) >= 12
    for kernel, (first, training) in launches.items():
        assert 0.5 <= first / training <= 2, kernel
