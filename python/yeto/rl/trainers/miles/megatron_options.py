# SPDX-License-Identifier: Apache-2.0
"""A model's config.json and Yeto's flags as options of Megatron."""

from dataclasses import replace

from yeto._model_config import describe
from yeto.learner.base import BaseFolder
from yeto.learner.options import Options
from yeto.rl.trainers.choice import choose_backend
from yeto.rl.trainers.miles.passthrough import Values


def megatron_options(options: Options, base: BaseFolder, recompute: bool, on_cpu: bool) -> Values:
    # That refuses an unknown kind of model, or a size that cannot be split evenly.
    name = "verl" if options.rl_backend == "verl" else "miles"
    choose_backend(replace(options, rl_backend=name, island_backend="megatron"), base)
    lora = options.tuning == "lora"
    return _model(base) | {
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


def _model(base: BaseFolder) -> Values:
    config = base.config
    rope = config.get("rope_parameters") or config.get("rope_scaling") or {}
    config, kind = config | rope, config["model_type"]
    shape, moe = describe(base.config), kind == "qwen3_moe"
    return {
        "num-layers": shape.layers,
        "hidden-size": shape.hidden,
        "ffn-hidden-size": shape.intermediate,
        "num-attention-heads": shape.heads,
        "group-query-attention": True,
        "num-query-groups": shape.kv_heads,
        "kv-channels": shape.head_dim,
        "vocab-size": shape.vocabulary,
        "untie-embeddings-and-output-weights": not shape.tied,
        "swiglu": True,
        "disable-bias-linear": True,
        "add-qkv-bias": kind == "qwen2",
        "qk-layernorm": kind in ("qwen3", "qwen3_moe"),
        "normalization": "RMSNorm",
        "norm-epsilon": config.get("rms_norm_eps", 1e-6),
        "position-embedding-type": "rope",
        "rotary-base": int(config.get("rope_theta", 10000)),
        "num-experts": moe and shape.experts,
        "moe-ffn-hidden-size": moe and shape.expert_ff,
        "moe-router-topk": moe and shape.experts_used,
        "moe-router-pre-softmax": moe and not config.get("norm_topk_prob"),
        "moe-router-load-balancing-type": moe and "none",
        "moe-token-dispatcher-type": moe and "alltoall",
    }
