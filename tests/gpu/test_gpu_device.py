# SPDX-License-Identifier: Apache-2.0
"""What needs values: the simulated GPU itself, and the paths that Yeto takes only on a GPU."""

import json
import shutil

import pytest
from gpu_traces import HERE, run_with_gpu

pytestmark = pytest.mark.slow(reason="test_gpu_matrix.py has a quick test on the simulated GPU")


def test_tiny_models_train_right_on_the_simulated_gpu(tmp_path):
    output = run_with_gpu([HERE / "gpu_values.py"], tmp_path)
    assert output.count("passed: ") == 4
    assert "Liger's norm is not used" in output and "FlashAttention is not used" not in output


def test_nccl_gets_the_gpus_of_a_machines_second_island(tmp_path):
    run_with_gpu([HERE / "second_island.py"], tmp_path)


def test_ligers_kernels_give_the_gradients_of_transformers(tmp_path):
    families = ["qwen3", "llama", "qwen3_moe", "qwen3_5", "gemma3", "qwen3_next", "qwen3_vl"]
    output = run_with_gpu([HERE / "liger_values.py", *families], tmp_path)
    assert output.count("passed: ") == len(families)


def test_estimated_times_follow_from_the_data_sheet(tmp_path):
    assert run_with_gpu([HERE / "time_checks.py"], tmp_path).count("passed: ") == 9


@pytest.mark.parametrize("gpu", ["t4", "h100"])
def test_the_self_test_estimates_each_fast_path_as_the_simulated_gpu_does(gpu, tmp_path):
    print(run_with_gpu([HERE / "self_test_times.py", gpu], tmp_path))
    shutil.rmtree(tmp_path / "models")
    paths = json.loads((tmp_path / "report.json").read_text())["seconds"]
    assert {"attention", "gated delta rule", "experts", "NF4", "pinned copies"} < paths.keys()
    for name, times in paths.items():
        assert times["measured"] / times["estimated"] == pytest.approx(1, abs=0.1), (name, times)
        assert gpu == "t4" or not times["note"]
