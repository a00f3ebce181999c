# SPDX-License-Identifier: Apache-2.0
"""The quick starts and the matrix at real size: each plan runs, on the fast paths, in the memory
that was planned."""

import json

import numpy as np
import pytest
from gpu_matrix import (
    CASES,
    DIFFUSION,
    FULL,
    LONG_RL,
    NF4,
    RATIO_MAX,
    RATIO_MIN,
    TOO_LARGE,
    Case,
    run,
    yeto,
)
from gpu_models import LANGUAGE_MODELS, model_folder
from gpu_traces import ROOT, full_steps, trace
from shared.combinations import VARIANT, slow_except
from shared.engine_sizing import Case as EngineCase
from shared.engine_sizing import size_engines

SFT_QUICK_START = Case("qwen3.5-9b", 40)
FEW_LAYERS = Case("qwen3.5-4-layers", 40)
FULL_RL = f"{LONG_RL} {FULL}"
MEGATRON = "--island-backend=megatron --tensor-parallel=2"
# Each model, size of GPU, trainer and flag of the matrix. The benchmark `gpu_trace` runs all of it.
TRACED = [
    Case("gpt-oss-20b", 24, ranks=1),
    SFT_QUICK_START,
    Case("qwen3-8b", 40, FULL),
    Case("qwen3-8b", 40, "--exchange=gradients --global-batch-size=256"),
    Case("qwen3-8b", 40, "--kernel-backend=native"),
    Case("qwen3-8b", 40, "--training-mode=dpo"),
    Case("qwen3-8b", 80, "--seq-len=32768"),
    Case("qwen3-vl-8b", 40, f"{FULL} --train-vision=all {full_steps()}", images=True),
    Case("qwen3-30b-a3b", 24, NF4, ranks=1),
    Case("llama-70b", 40, NF4, ranks=2),
    Case("flux", 24, f"{DIFFUSION} {NF4}"),
    Case("wan", 80, DIFFUSION),
    Case("qwen3.5-9b", 24, LONG_RL),
    Case("qwen3-8b", 40, f"{LONG_RL} --rl-backend=verl"),
    Case("qwen3-8b", 80, f"{FULL_RL} {MEGATRON} --rl-backend=native"),
    Case("qwen3-8b", 80, f"{LONG_RL} --tensor-parallel=4"),
    Case("qwen3-8b", 80, f"{FULL_RL} --rl-backend=miles --rl-kl-coef=0.01"),
]
assert set(TRACED) <= set(CASES)
ON_TWO_RANKS = [FEW_LAYERS, *(case for case in TRACED if case.images or case.model == "flux")]
RL_QUICK_START = """launch --training-mode rl --gpu aws:8xa100@us-east-1,aws:8xa100@us-west-2
    --data prompts.jsonl --reward-function project.rewards:score --rollout-batch-size 16
    --n-samples-per-prompt 4 --total-steps 8""".split()


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("gpu")


def expect_fast_paths(found, passes=2, experts=False):
    step = found["phases"]["step"]
    assert step["largest_mask"] == 0 and step["calls"]["_flash_attention_backward"] > 0
    assert step["moved"].get("bmm", 0) < 1e9  # Over an expanded weight it moves terabytes.
    assert "is not used" not in found["log"] and "are not used" not in found["log"]
    if not experts:  # Routing makes calls for each expert, and waits in each layer.
        assert sum(step["calls"].values()) < 12_000 * passes
        assert sum(step["syncs"].values()) < 25 * passes, step["syncs"]
    for name in {"offload before", "offload"} & found["phases"].keys():
        assert found["phases"][name]["resident"] < 0.05e9


@pytest.mark.parametrize(
    "case", slow_except([FEW_LAYERS, *TRACED, *sorted(TOO_LARGE, key=str)], FEW_LAYERS), ids=str
)
def test_a_job_runs_as_planned(case, folder):
    result = run(case, folder, second_rank=case in ON_TWO_RANKS)
    print(result)
    assert (result.trace is None) == (case in TOO_LARGE)
    if result.trace is None:
        return
    assert RATIO_MIN <= result.ratio <= RATIO_MAX
    if case.model in LANGUAGE_MODELS:
        # The tower's calls grow with the images, so there each sequence counts as a pass.
        passes = 2 * (result.trace["chosen"]["micro_batch"] if case.images else 1)
        expect_fast_paths(
            result.trace, passes, experts="num_experts" in LANGUAGE_MODELS[case.model]
        )
    chosen, planned = result.trace["chosen"], result.plan["islands"][0]["memory"]
    if chosen["trainer"] == "TorchTrainer":
        assert chosen["sharded"] == (planned["shard"] == "fsdp")
        if result.has_larger_passes:
            assert chosen["checkpointing"] == planned["gradient_checkpointing"]
        else:
            # A pass that is a few percent larger may need one more recomputed layer.
            more_layers = chosen["recomputed_layers"] - planned["recomputed_layers"]
            assert more_layers in (0, np.sign(chosen["largest_pass"] - planned["pass_tokens"]))
            assert chosen["micro_batch"] == planned["micro_batch_size"]
            assert chosen["largest_pass"] == pytest.approx(planned["pass_tokens"], rel=0.05)
        assert result.traced < 0.95e9 * case.gb - 0.9e9
        assert result.has_larger_passes == (case == Case("gpt-oss-20b", 24, ranks=1))
        assert "out of memory" not in result.trace["log"]
        if chosen["checkpointing"]:  # No more layers are recomputed than necessary.
            assert result.traced > 0.7e9 * case.gb
        fused = case.model in LANGUAGE_MODELS and "--kernel-backend" not in case.flags
        assert ("fused kernels: Liger" in result.trace["log"]) == fused


@VARIANT
@pytest.mark.parametrize(
    "flags",
    [
        f"{FULL} --shard=fsdp",
        f"{NF4} --shard=fsdp",
        "--exchange=gradients --global-batch-size=256",
        "--training-mode=dpo",
    ],
)
def test_two_ranks_call_the_same_collectives(flags, folder):
    """`trace` compares them. All layers make the same calls, so two are enough."""
    found = trace(model_folder("qwen3-2-layers", folder), 40, flags.split(), second_rank=True)
    assert found["chosen"]["trainer"] == "TorchTrainer" and found["phases"]["step"]["collectives"]


@pytest.mark.slow(reason="traces two trainers, and imports Miles and SGLang")
def test_the_rl_quick_start_trains_a_round_and_leaves_the_gpu_to_sglang(folder):
    (folder / "project").mkdir()
    (folder / "project/rewards.py").write_text("def score(completions):\n    return [0.0]\n")
    rows = (json.dumps({"prompt": f"What is {n} + {n}?"}) for n in range(64))
    (folder / "prompts.jsonl").write_text("\n".join(rows))
    engines, planned = [], []
    for name, trainer in (("qwen3-8b", "MilesTrainer"), ("qwen3.5-9b", "NativeTrainer")):
        model = model_folder(name, folder)
        plan = yeto(folder, *RL_QUICK_START, f"--model={model}", "--dry-run")
        own = ("--model=", "--device=", "--ranks=")
        flags = [flag for flag in plan["islands"][0]["flags"] if not flag.startswith(own)]
        found = trace(model, 40, flags, groups=(16, 4, 128, 512))
        assert found["chosen"]["trainer"] == trainer
        expect_fast_paths(found, passes=4)
        if trainer == "NativeTrainer":  # Its two groups, each prompt at most twice.
            assert found["phases"]["round"]["tokens"] <= 2 * (2 * 128 + 4 * 511)
        engines.append(EngineCase(model, 40e9, found["free"]))
        planned.append(plan["rl"]["estimate"]["islands"][0]["engines"]["terms"]["KV cache"])
    for sized, cache_gb in zip(size_engines("sglang", *engines), planned, strict=True):
        assert sized.error is None and sized.responses >= 8
        assert sized.kv_bytes + sized.state_bytes >= cache_gb * 1e9


@VARIANT
def test_the_gsm8k_recipe_trains_and_leaves_the_gpu_to_sglang(folder):
    for name, numbers in (("train", range(64)), ("test", range(64, 72))):  # In GSM8K's format.
        rows = ({"question": f"Double {n}.", "answer": f"Add it.\n#### {2 * n}"} for n in numbers)
        (folder / f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    model = model_folder("qwen3-8b", folder)
    plan = yeto(
        folder, "launch", f"--config={ROOT}/examples/rl/gsm8k.yaml", f"--model={model}",
        "--data=train.jsonl", "--val-data=test.jsonl", "--dry-run",
    )  # fmt: skip
    own = (
        "--model=",
        "--device=",
        "--ranks=",
        "--syncer=",
        "--token-file=",
        "--run-",
        "--out-dir=",
    )
    flags = [flag for flag in plan["islands"][0]["argv"][3:] if not flag.startswith(own)]
    found = trace(model, 80, flags, groups=(1, 8, 512, 1024), ranks=1)
    print(found["chosen"], {name: one["peak"] for name, one in found["phases"].items()})
    expect_fast_paths(found, passes=8)
    (sized,) = size_engines("sglang", EngineCase(model, 80e9, found["free"]))
    assert sized.error is None and sized.tokens > 32 * (512 + 8 * 1024)  # A whole round at once.
