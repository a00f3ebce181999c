# SPDX-License-Identifier: Apache-2.0
"""A model's config.json and Yeto's flags as options of Megatron."""

from typing import Any

from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.options import Options
from yeto.rl.trainers.miles.passthrough import Values

# The values of config.json that megatron_model.py can build. None stands for a missing key.
_SUPPORTED: dict[str, list[Any]] = {
    "model_type": ["llama", "mistral", "qwen2", "qwen3", "qwen3_moe"],
    "hidden_act": [None, "silu"],
    "attention_bias": [None, False],
    "mlp_bias": [None, False],
    "use_sliding_window": [None, False],
    "mlp_only_layers": [None, []],
    "decoder_sparse_step": [None, 1],
    "rope_type": [None, "default", "linear", "llama3"],
    "partial_rotary_factor": [None, 1],
}
OTHER_MODELS = "use --rl-backend native, or --tuning full with --island-backend fsdp"


def megatron_options(options: Options, base: BaseFolder, recompute: bool, on_cpu: bool) -> Values:
    model = _model(options, base)
    _check_layout(options, model)
    lora = options.tuning == "lora"
    return model | {
        "custom-model-provider-path": f"{__package__}.megatron_model.provide",
        "tensor-model-parallel-size": options.tensor_parallel,
        "pipeline-model-parallel-size": options.pipeline_parallel,
        "expert-model-parallel-size": options.expert_parallel,
        "expert-tensor-parallel-size": 1,
        "sequence-parallel": options.tensor_parallel > 1,
        "lora-rank": options.lora_r if lora else None,
        "lora-alpha": round(options.lora_alpha) if lora else None,
        "target-modules": options.lora_targets if lora else None,
        "recompute-granularity": "full" if recompute else None,
        "recompute-method": "uniform" if recompute else None,
        "recompute-num-layers": 1 if recompute else None,
        "ref-load": base.path,
        "seq-length": options.seq_len,
        "attention-dropout": 0,
        "hidden-dropout": 0,
        "accumulate-allreduce-grads-in-fp32": True,
        "no-check-for-nan-in-loss-and-grad": True,  # Such a step is skipped instead.
        "use-cpu-initialization": on_cpu,
        # These need neither Transformer Engine nor Apex.
        "transformer-impl": "local",
        "attention-backend": None,
        "no-rope-fusion": True,
        "no-persist-layer-norm": True,
        "no-gradient-accumulation-fusion": True,
    }


def _model(options: Options, base: BaseFolder) -> Values:
    config = base.config
    rope = config.get("rope_parameters") or config.get("rope_scaling") or {}
    config = config | {"rope_type": rope.get("type")} | rope
    kind = config.get("model_type")
    problems = [key for key, allowed in _SUPPORTED.items() if config.get(key) not in allowed]
    if kind == "mistral" and (config.get("sliding_window", 4096) or 1e9) < options.seq_len:
        problems.append("sliding_window")
    if problems:
        what = f"Miles with Megatron cannot train a model with {problems[0]} "
        raise YetoError("E_MODEL", what + str(config.get(problems[0])), options.model, OTHER_MODELS)
    try:
        heads, moe = config["num_attention_heads"], kind == "qwen3_moe"
        width = 128 if kind == "qwen3" else config["hidden_size"] // heads
        return {
            "num-layers": config["num_hidden_layers"],
            "hidden-size": config["hidden_size"],
            "ffn-hidden-size": config["intermediate_size"],
            "num-attention-heads": heads,
            "group-query-attention": True,
            "num-query-groups": config.get("num_key_value_heads") or heads,
            "kv-channels": config.get("head_dim") or width,
            "vocab-size": config["vocab_size"],
            "untie-embeddings-and-output-weights": not config.get("tie_word_embeddings"),
            "swiglu": True,
            "disable-bias-linear": True,
            "add-qkv-bias": kind == "qwen2",
            "qk-layernorm": kind in ("qwen3", "qwen3_moe"),
            "normalization": "RMSNorm",
            "norm-epsilon": config.get("rms_norm_eps", 1e-6),
            "position-embedding-type": "rope",
            "rotary-base": int(config.get("rope_theta", 10000)),
            "num-experts": moe and (config.get("num_experts") or config["num_local_experts"]),
            "moe-ffn-hidden-size": moe and config["moe_intermediate_size"],
            "moe-router-topk": moe and config["num_experts_per_tok"],
            "moe-router-pre-softmax": moe and not config.get("norm_topk_prob"),
            "moe-router-load-balancing-type": moe and "none",
            "moe-token-dispatcher-type": moe and "alltoall",
        }
    except KeyError as error:
        what = f"the model's config.json lacks {error}, which Megatron needs"
        raise YetoError("E_MODEL", what, options.model, OTHER_MODELS) from None


def _check_layout(options: Options, model: dict[str, Any]) -> None:
    tensor, stages = options.tensor_parallel, options.pipeline_parallel
    experts = options.expert_parallel
    if experts > 1 and not model["num-experts"]:
        what = "--expert-parallel needs a mixture-of-experts model"
        raise YetoError("E_CONFLICT", what, options.model, "remove the flag")
    devices = "the trainer's devices"
    for flags, size, things, count in (
        ("--tensor-parallel", tensor, "the key-value heads", model["num-query-groups"]),
        ("--tensor-parallel", tensor, "the MLP's width", model["ffn-hidden-size"]),
        ("--tensor-parallel", tensor, "the vocabulary", model["vocab-size"]),
        ("--pipeline-parallel", stages, "the layers", model["num-layers"]),
        ("--expert-parallel", experts, "the experts", model["num-experts"]),
        ("--tensor-parallel times --pipeline-parallel", tensor * stages, devices, options.ranks),
        ("--expert-parallel times --pipeline-parallel", experts * stages, devices, options.ranks),
    ):
        if count % size:
            what = f"{flags} ({size}) does not divide {things} ({count})"
            raise YetoError("E_CONFLICT", what, hint=f"choose a divisor of {count}")
