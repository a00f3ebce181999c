# SPDX-License-Identifier: Apache-2.0
"""Which models and parallel sizes Megatron-Core can train. This imports no framework."""

from typing import Any

from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.options import Options

# The values of config.json that both frameworks can build, and whose tensors megatron_state.py can
# name. None stands for a missing key.
_SUPPORTED: dict[str, list[Any]] = {
    "model_type": ["llama", "mistral", "qwen2", "qwen3", "qwen3_moe"],
    "hidden_act": [None, "silu"],
    "attention_bias": [None, False],
    "mlp_bias": [None, False],
    "use_sliding_window": [None, False],
    "mlp_only_layers": [None, []],
    "decoder_sparse_step": [None, 1],
}


def check_layout(options: Options, base: BaseFolder) -> None:
    """Raises YetoError for an unknown kind of model, or a size that cannot be split evenly."""
    config = base.config
    for key, allowed in _SUPPORTED.items():
        if config.get(key) not in allowed:
            what = f"--island-backend megatron cannot train a model with {key} {config.get(key)}"
            hint = "use --island-backend fsdp or --rl-backend native"
            raise YetoError("E_MODEL", what, options.model, hint)
    tensor, pipeline = options.tensor_parallel, options.pipeline_parallel
    expert = options.expert_parallel
    experts = config.get("num_experts") or config.get("num_local_experts")
    if expert > 1 and not experts:
        what = f"--expert-parallel {expert} needs a mixture-of-experts model"
        raise YetoError("E_CONFLICT", what, options.model, "remove --expert-parallel")
    split = {
        "attention heads": config.get("num_attention_heads"),
        "key-value heads": config.get("num_key_value_heads"),
        "hidden size": config.get("hidden_size"),
        "intermediate size": config.get("intermediate_size"),
        "vocabulary size": config.get("vocab_size"),
        "LoRA rank": options.lora_r if options.tuning == "lora" else None,
    }
    by_stage, devices = f"--pipeline-parallel {pipeline}", "number of trainer devices"
    rules = [
        *((f"--tensor-parallel {tensor}", tensor, name, size) for name, size in split.items()),
        (by_stage, pipeline, "number of layers", config.get("num_hidden_layers")),
        (f"--expert-parallel {expert}", expert, "number of experts", experts),
        (f"--tensor-parallel {tensor} times {by_stage}", tensor * pipeline, devices, options.ranks),
        (f"--expert-parallel {expert} times {by_stage}", expert * pipeline, devices, options.ranks),
    ]
    for flags, parts, name, size in rules:
        if size and size % parts:
            what = f"{flags} does not divide the {name} ({size})"
            raise YetoError("E_CONFLICT", what, options.model, f"choose a divisor of {size}")
