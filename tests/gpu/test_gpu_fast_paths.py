# SPDX-License-Identifier: Apache-2.0
"""Each fast path can fail and be left out, and --fast-paths off launches no kernel of any."""

import json
import re

import pytest
from gpu_models import model_folder
from gpu_traces import HERE, run_with_gpu, trace

from yeto.learner.fast_paths import FastPath

pytestmark = pytest.mark.slow(reason="each starts PyTorch and Triton in another process")

DENSE, EXPERTS, RECURRENT = "qwen3-2-layers", "qwen3-moe-2-layers", "qwen3.5-4-layers"
DECODER, BACKEND, KERNELS = "yeto.decoder", "yeto.backends.torch", "yeto.kernels"
# A model, a function that the path calls in each pass, and flags.
FAILURES = {
    FastPath.COMPILE: (
        DENSE,
        f"{BACKEND}._compile._CompiledForward._run_compiled",
        "--torch-compile",
    ),
    FastPath.CUDNN_ATTENTION: (DENSE, f"{KERNELS}.cudnn_attention._padded"),
    FastPath.DECODER_BLOCK: (DENSE, f"{DECODER}.block._mlp"),
    FastPath.EXPERTS: (EXPERTS, f"{KERNELS}.expert_kernels.matrix_gradient"),
    FastPath.FLASH_ATTENTION: (DENSE, f"{KERNELS}.flash_operator._backward"),
    FastPath.LIGER: (DENSE, "liger_kernel.ops.rms_norm.rms_norm_backward"),
    FastPath.LINEAR_ATTENTION: (RECURRENT, "fla.ops.gated_delta_rule.chunk_gated_delta_rule"),
    FastPath.LORA: (DENSE, f"{BACKEND}._lora_groups.project"),
    FastPath.SHARED_PREFIXES: (DENSE, f"{DECODER}.shared_prefixes._Spread.apply"),
}
VARLEN, SDPA = "_flash_attention_forward", "_scaled_dot_product_flash_attention_for_cpu"


def rows_flags(folder, *lengths):
    """One step, with a row for each of these lengths. A letter is a token."""
    rows = [
        {"question": "bcdfg" * 4, "answer": letter * n}
        for letter, n in zip("qz", lengths, strict=True)
    ]
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return [f"--data={folder / 'rows.jsonl'}", "--batch-examples=2", "--seq-len=16384"]


@pytest.mark.parametrize("path", FastPath)
def test_a_failing_path_is_named_and_a_restart_does_without_it(tmp_path, path):
    model, place, *flags = FAILURES[path]
    flags += rows_flags(tmp_path, 5000 if path is FastPath.CUDNN_ATTENTION else 100, 60)
    flags.append(f"--model={model_folder(model, tmp_path)}")
    run_with_gpu([HERE / "failing_paths.py", path.value, place, *flags], tmp_path)


@pytest.mark.parametrize(
    ("model", "flags"),
    [(EXPERTS, ["--base-quantization=nf4"]), (EXPERTS, ["--tuning=full"]), (RECURRENT, [])],
)
def test_without_fast_paths_no_kernel_of_theirs_is_launched(tmp_path, model, flags):
    flags = [*flags, "--fast-paths=off", *rows_flags(tmp_path, 300, 60)]
    found = trace(model_folder(model, tmp_path), None, flags, ranks=1, gpu="h100", rows="short")
    for phase in found["phases"].values():
        assert not [name for name in phase["calls"] if "triton" in name or name == VARLEN]
        assert not [
            place for place in phase["place_calls"] if "_lora_" in place or "prefi" in place
        ]
    assert found["phases"]["real steps"]["calls"][SDPA] > 0


@pytest.mark.parametrize(
    ("model", "flag"),
    [
        (DENSE, "--tuning=full"),
        (DENSE, "--base-quantization=nf4"),
        (DENSE, "--training-mode=dpo"),
        (EXPERTS, "--tuning=lora"),
    ],
)
def test_no_pass_of_the_block_waits_for_the_gpu(tmp_path, model, flag):
    """A step waits for its loss, its metrics and the scores of DPO's reference."""
    found = trace(model_folder(model, tmp_path), None, [flag], ranks=1, gpu="h100", rows="short")
    files = {line.partition(":")[0] for line in found["phases"]["real steps"]["syncs"]}
    assert files <= {"torch/optimizer.py", "learner/tally.py", "preference/task.py"}


@pytest.mark.parametrize(("gpu", "long_rows"), [("a100-80gb", 0), ("h100", 1)])
def test_on_hopper_long_rows_go_to_cudnn(tmp_path, gpu, long_rows):
    flags = ["--gradient-checkpointing=off", *rows_flags(tmp_path, 9000, 500)]
    found = trace(model_folder(DENSE, tmp_path), None, flags, ranks=1, gpu=gpu, rows="short")
    calls = found["phases"]["real steps"]["calls"]
    assert (calls.get(SDPA, 0), calls[VARLEN]) == (2 * long_rows, 2)
    estimate = float(re.search(r"memory estimate: ([\d.]+) GB", found["log"])[1]) * 1e9
    assert found["phases"]["step"]["peak"] <= estimate
