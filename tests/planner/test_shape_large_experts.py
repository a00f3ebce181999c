# SPDX-License-Identifier: Apache-2.0
"""Plans for the largest mixtures of experts do not cost several times too much."""

import json

import pytest
from shared.runs.shape_fixtures import answer

JOB = ("--budget=600", "--tokens=100M", "--batch-examples=128")
QWEN = {
    "model_type": "qwen3_5_moe_text",
    "num_hidden_layers": 60,
    "layer_types": (["linear_attention"] * 3 + ["full_attention"]) * 15,
    "hidden_size": 4096,
    "num_attention_heads": 32,
    "num_key_value_heads": 2,
    "head_dim": 256,
    "linear_num_key_heads": 16,
    "linear_num_value_heads": 64,
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
    "linear_conv_kernel_dim": 4,
    "moe_intermediate_size": 1024,
    "shared_expert_intermediate_size": 1024,
    "num_experts": 512,
    "num_experts_per_tok": 10,
    "vocab_size": 248320,
}
DEEPSEEK = {
    "model_type": "deepseek_v3",
    "num_hidden_layers": 61,
    "first_k_dense_replace": 3,
    "hidden_size": 7168,
    "intermediate_size": 18432,
    "num_attention_heads": 128,
    "num_key_value_heads": 128,
    "q_lora_rank": 1536,
    "kv_lora_rank": 512,
    "qk_nope_head_dim": 128,
    "qk_rope_head_dim": 64,
    "v_head_dim": 128,
    "moe_intermediate_size": 2048,
    "n_routed_experts": 256,
    "n_shared_experts": 1,
    "num_experts_per_tok": 8,
    "n_group": 8,
    "topk_group": 4,
    "norm_topk_prob": True,
    "vocab_size": 129280,
}
FP8 = {"quant_method": "fp8", "fmt": "e4m3", "weight_block_size": [128, 128]}
CONFIGS = {
    "Qwen/Qwen3.5-397B-A17B": {"model_type": "qwen3_5_moe", "text_config": QWEN},
    "deepseek-ai/DeepSeek-V3.1": DEEPSEEK | {"quantization_config": FP8},
    "unsloth/DeepSeek-V3.1-BF16": DEEPSEEK,
}


@pytest.fixture(autouse=True)
def hub_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("YETO_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path))
    for name, config in CONFIGS.items():
        folder = tmp_path / f"models--{name.replace('/', '--')}/snapshots/main"
        folder.mkdir(parents=True)
        (folder / "config.json").write_text(json.dumps(config))


@pytest.mark.slow(reason="a long test of a rare case")
def test_a_long_start_up_does_not_rule_out_a_spot_machine():
    plan = answer("--model=qwen35-397b-a17b", *JOB)["cost"]["job"]
    safe = answer("--model=qwen35-397b-a17b", *JOB, "--risk=0.05")["cost"]["job"]
    assert plan["usd"] < safe["usd"] / 3 and plan["hours"] < safe["hours"] + 0.5


@pytest.mark.slow(reason="searches three times")
def test_the_cheaper_copy_of_a_quantized_model_is_named():
    plan, copy = (answer(f"--model={name}", *JOB) for name in ("deepseek31", "deepseek31-bf16"))
    saved = 1 - copy["cost"]["job"]["usd"] / plan["cost"]["job"]["usd"]
    (note,) = [one for one in plan["warnings"] if one.startswith("--model deepseek31-bf16, ")]
    assert f"about {100 * saved:.0f} % less" in note
