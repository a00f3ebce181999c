# SPDX-License-Identifier: Apache-2.0
"""Each Triton kernel that a trace launches compiles, and fits the GPU's shared memory."""

import re

import pytest
from gpu_models import model_folder
from gpu_traces import trace

pytestmark = pytest.mark.slow(reason="compiles for minutes, unless Triton's cache has the kernels")
ARCHITECTURES = {"a100-80gb": "sm80", "h100": "sm90", "b200": "sm100"}
COMPILER = "simulated_gpu.triton_compiler:install"
# With parts of the names of kernels that the job must reach.
JOBS = {
    "qwen3.5-4-layers": "gated_delta_rule causal_conv1d_bwd layer_norm_gated_bwd cross_entropy",
    "qwen3-moe-2-layers": "_expert_product _expert_gradient _block_rms_norm_backward rope",
    "qwen3-moe-2-layers --base-quantization=nf4": "_expert_product",
    "qwen3-moe-2-layers --tuning=full": "_expert_gradient _block_rms_norm_backward",
    "gemma3-2-layers": "geglu_tanh_backward",
    "granite4-2-layers": "chunk_bwd_kernel_dh",
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("gpu")


@pytest.mark.parametrize("job", JOBS)
@pytest.mark.parametrize("gpu", ARCHITECTURES)
def test_the_kernels_of_a_job_compile_and_fit(gpu, job, folder):
    model, *flags = job.split()
    found = trace(model_folder(model, folder), None, flags, ranks=1, gpu=gpu, setup=COMPILER)
    compiled = set(re.findall(rf"compiled (\w+) for {ARCHITECTURES[gpu]}:", found["log"]))
    calls = (name for phase in found["phases"].values() for name in phase["calls"])
    assert {name.removeprefix("triton.") for name in calls if "triton." in name} == compiled
    for part in JOBS[job].split():
        assert any(part in name for name in compiled), part


def test_a_kernel_that_needs_too_much_shared_memory_fails(folder):
    model = model_folder("qwen3-moe-2-layers", folder)
    with pytest.raises(AssertionError, match="out of resource: shared memory"):
        trace(model, None, [], ranks=1, gpu="h100", setup="planted_bugs:too_little_shared_memory")
