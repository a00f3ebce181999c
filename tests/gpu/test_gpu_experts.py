# SPDX-License-Identifier: Apache-2.0
"""Experts neither loop nor wait on a GPU, and their kernels compute what PyTorch does."""

import pytest
from gpu_models import model_folder
from gpu_traces import HERE, run_with_gpu, trace

pytestmark = pytest.mark.slow(reason="each starts PyTorch and Triton in another process")


def test_the_kernels_give_the_gradients_of_plain_pytorch(tmp_path):
    output = run_with_gpu([HERE / "expert_values.py"], tmp_path)
    assert output.count("passed: ") == 4 and output.count("for experts is not used") == 2


def one_pass(folder, gpu, flag):
    model = model_folder("qwen3-moe-2-layers", folder)
    flags = [flag, "--gradient-checkpointing=off", "--micro-batch-size=1"]
    step = trace(model, 80, flags, ranks=1, gpu=gpu)["phases"]["step"]
    waits = sum(n for place, n in step["syncs"].items() if "expert" in place or "moe" in place)
    return step["calls"], waits


@pytest.mark.parametrize(
    ("flag", "products", "gradients"),
    [
        ("--lora-expert-r=0", 4, 0),
        ("--tuning=full", 4, 2),
        ("--dtype=fp16", 8, 4),
        ("--base-quantization=nf4", 16, 4),
    ],
)
def test_a_layer_makes_few_calls_and_never_waits(tmp_path, flag, products, gradients):
    calls, waits = one_pass(tmp_path, "a100", flag)
    assert waits == 0 and "_grouped_mm" not in calls
    assert calls["triton._expert_product"] == 2 * products
    assert calls.get("triton._expert_gradient", 0) == 2 * gradients


def test_a_t4_keeps_its_tensor_cores_and_waits_once_in_a_layer(tmp_path):
    calls, waits = one_pass(tmp_path, "t4", "--base-quantization=nf4")
    assert waits == 2 and "triton._expert_product" not in calls


def test_megatron_does_not_loop_over_its_experts(tmp_path):
    model = model_folder("qwen3-moe-2-layers", tmp_path)
    flags = "--island-backend=megatron --tensor-parallel=2 --expert-parallel=8".split()
    fast, plain = (
        trace(model, 80, [*flags, f"--fast-paths={paths}"], gpu="h100")["phases"]["step"]["calls"]
        for paths in ("auto", "off")
    )
    assert fast["triton._expert_product"] > 0 and not [name for name in plain if "triton" in name]
    assert sum(fast.values()) < 0.4 * sum(plain.values())
