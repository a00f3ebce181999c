# SPDX-License-Identifier: Apache-2.0
"""What needs values: the simulated GPU itself, and the paths that Yeto takes only on a GPU."""

import pytest
from gpu_traces import HERE, run_with_gpu

pytestmark = pytest.mark.slow(reason="test_gpu_matrix.py has a quick test on the simulated GPU")


def test_tiny_models_train_right_on_the_simulated_gpu(tmp_path):
    output = run_with_gpu([HERE / "gpu_values.py"], tmp_path)
    assert output.count("passed: ") == 4
    assert "fused kernels are not used" in output and "FlashAttention for shared" not in output


def test_ligers_kernels_give_the_gradients_of_transformers(tmp_path):
    families = ["qwen3", "llama", "gemma3", "qwen3_5", "qwen3_vl"]
    output = run_with_gpu([HERE / "liger_values.py", *families], tmp_path)
    assert output.count("passed: ") == len(families)
