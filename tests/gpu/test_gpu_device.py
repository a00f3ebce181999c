# SPDX-License-Identifier: Apache-2.0
"""What needs values: the simulated GPU itself, and the paths that Yeto takes only on a GPU."""

import pytest
from gpu_traces import HERE, run_with_gpu

MORE = pytest.mark.slow(reason="Triton's interpreter is slow, and the kernels are the same")


def test_tiny_models_train_right_on_the_simulated_gpu(tmp_path):
    output = run_with_gpu([HERE / "gpu_values.py"], tmp_path)
    assert output.count("passed: ") == 4
    assert "fused kernels are not used" in output and "FlashAttention for shared" not in output


@pytest.mark.parametrize(
    "families", ["qwen3", pytest.param("llama gemma3 qwen3_5 qwen3_vl", marks=MORE)]
)
def test_ligers_kernels_give_the_gradients_of_transformers(families, tmp_path):
    output = run_with_gpu([HERE / "liger_values.py", *families.split()], tmp_path)
    assert output.count("passed: ") == len(families.split())
