# SPDX-License-Identifier: Apache-2.0
"""Which models the backend trains, and what their configuration means. It does not import MLX.

Transformers reads config.json, as on the other islands. mlx-lm gets the result, because it has
other defaults and silently misses keys that Transformers 5 has moved.
"""

from typing import Any

from yeto.backends.pretrained import load_config
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.model import targets
from yeto.learner.options import Options

# The module of mlx_lm.models for each model type.
FAMILIES = {
    "llama": "llama",
    "mistral": "llama",
    "phi3": "phi3",
    "qwen2": "qwen2",
    "qwen3": "qwen3",
    "qwen3_moe": "qwen3_moe",
}
_ROPE_TYPES = ("default", "linear", "dynamic", "llama3", "yarn", "longrope")
_USE_TORCH = "train this model with --island-backend torch"


def read_config(options: Options, base: BaseFolder) -> Any:
    """Transformers' configuration. Raises YetoError (E_MODEL) if MLX would train another model."""

    def refuse(what: str, hint: str = _USE_TORCH) -> YetoError:
        where = str(base.path / "config.json")
        return YetoError("E_MODEL", f"the MLX backend does not support {what}", where, hint)

    if (kind := base.config.get("model_type")) not in FAMILIES:
        raise refuse(f"models of type {kind}", f"it supports {', '.join(FAMILIES)}; {_USE_TORCH}")
    if "quantization" in base.config:
        hint = "use the 16- or 32-bit model; --base-quantization nf4 quantizes it while loading"
        raise refuse("weights that mlx-lm has quantized", hint)
    if base.code and "AutoModelForCausalLM" in base.config.get("auto_map", {}):
        raise refuse("a model's own PyTorch code", "remove --trust-remote-code")
    config = load_config(base)
    required = {"hidden_act": "silu", "attention_dropout": 0, "resid_pdrop": 0}
    if kind.startswith("qwen3"):
        required["attention_bias"] = False
    for key, value in required.items():
        if (found := getattr(config, key, None) or value) != value:
            raise refuse(f"{kind} models with {key} = {found}")
    rope = config.rope_parameters
    if rope["rope_type"] not in _ROPE_TYPES:
        raise refuse(f"rotary embeddings of type {rope['rope_type']}")
    # Beyond these lengths, Transformers takes frequencies that depend on a batch's longest row.
    limit = {
        "dynamic": config.max_position_embeddings,
        "longrope": rope.get("original_max_position_embeddings"),
    }.get(rope["rope_type"])
    if limit is not None and options.seq_len > limit:
        what = f"--seq-len {options.seq_len} with {rope['rope_type']} rotary embeddings"
        raise refuse(what, f"use --seq-len {limit} or less")
    return config


def head_size(config: Any) -> int:
    return int(getattr(config, "head_dim", 0) or config.hidden_size // config.num_attention_heads)


def windows(config: Any) -> list[int | None]:
    """How many tokens each block attends to; None means all earlier ones."""
    if config.model_type in ("qwen2", "qwen3"):
        sliding = [kind == "sliding_attention" for kind in config.layer_types]
    else:
        sliding = [config.model_type != "llama"] * config.num_hidden_layers
    return [config.sliding_window if one else None for one in sliding]


def mlx_arguments(config: Any) -> dict[str, Any]:
    """For mlx-lm's `ModelArgs`. The loader sets the rotary embeddings and ties the head itself."""
    arguments: dict[str, Any] = config.to_dict() | {
        "head_dim": head_size(config),
        "rope_theta": config.rope_parameters["rope_theta"],
        "rope_parameters": None,
        "rope_scaling": None,
        "layer_types": None,
        "tie_word_embeddings": False,
    }
    if config.model_type == "qwen3_moe":
        arguments["num_experts"] = config.num_experts  # It is saved as num_local_experts.
    return arguments


def rope_arguments(config: Any) -> dict[str, Any]:
    """For mlx-lm's `initialize_rope`, up to the length that `read_config` allows."""
    rope, size, longest = config.rope_parameters, head_size(config), config.max_position_embeddings
    scaling = {key: value for key, value in rope.items() if value is not None}
    scaling["type"] = rope["rope_type"]
    if config.model_type == "phi3":
        size = int(size * rope.get("partial_rotary_factor", 1))
    if rope["rope_type"] == "longrope":
        scaling["long_factor"] = rope["short_factor"]  # mlx-lm uses the long ones at any length.
        if rope.get("factor"):
            longest = rope["factor"] * rope["original_max_position_embeddings"]
    return {
        "dims": size,
        "base": rope["rope_theta"],
        "traditional": False,
        "scaling_config": scaling,
        "max_position_embeddings": longest,
    }


def choose_targets(
    config: Any, flag: str, follows_tool: bool = False
) -> tuple[list[str], list[str]]:
    """PEFT's `target_modules` for --lora-targets, and the full names of the layers that they
    select. Raises YetoError (E_MODEL) if the flag names a layer that cannot have an adapter."""
    fused, experts = config.model_type == "phi3", config.model_type == "qwen3_moe"
    parts = [f"self_attn.{name}_proj" for name in (("qkv", "o") if fused else "qkvo")]
    if not experts:  # PEFT would take these names for the experts, also in a dense block.
        names = ("gate_up", "down") if fused else ("gate", "up", "down")
        parts += [f"mlp.{name}_proj" for name in names]
    blocks = range(config.num_hidden_layers)
    layers = [f"model.layers.{index}.{part}" for index in blocks for part in parts] + ["lm_head"]
    flag, _ = targets.without_unmatched(flag, layers, follows_tool, experts)
    modules = targets.resolve(flag, layers, experts)
    return modules, [name for name in layers if targets.matches(modules, name)]
