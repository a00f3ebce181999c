# SPDX-License-Identifier: Apache-2.0
"""A model's config.json and Yeto's flags as options of Megatron."""

from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.options import Options
from yeto.rl.trainers.megatron_layout import check_layout
from yeto.rl.trainers.miles.passthrough import Values

_OTHER_MODELS = "use --rl-backend native, or --tuning full with --island-backend fsdp"


def megatron_options(options: Options, base: BaseFolder, recompute: bool, on_cpu: bool) -> Values:
    check_layout(options, base)
    lora = options.tuning == "lora"
    return _model(options, base) | {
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
    config, kind = config | rope, config["model_type"]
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
        raise YetoError("E_MODEL", what, options.model, _OTHER_MODELS) from None
