# SPDX-License-Identifier: Apache-2.0
"""The flags that a resumed island, and all islands of a run, must agree on."""

import json
from typing import Any

from yeto.learner.options import Options

# What a snapshot is not continued with when it has changed; everything else may.
RECIPE = (
    "seq_len", "overlong", "packing", "pack_lookahead", "seed", "tuning", "base_quantization",
    "nf4_double", "lora_r", "lora_alpha", "lora_dropout", "lora_targets", "rslora", "dora",
    "train_modules", "untie", "optimizer", "inner_lr", "weight_decay", "betas", "clip",
    "schedule", "warmup", "min_lr_ratio", "decay_share", "grad_accum", "batch_tokens",
)  # fmt: skip


def recipe(options: Options, facts: dict[str, str]) -> dict[str, Any]:
    """What a continued run must have in common with its first part; `facts` are digests."""
    values = {name: getattr(options, name) for name in RECIPE}
    for name in ("betas", "train_modules"):  # as JSON gives them back
        values[name] = list(values[name])
    return {**values, **facts}


def contract(options: Options, facts: dict[str, str]) -> dict[str, str]:
    """What all islands of a run must have in common, by name; `facts` holds the digests."""
    recipe = {
        "tuning": options.tuning,
        "base_quantization": options.base_quantization,
        "r": options.lora_r,
        "alpha": options.lora_alpha,
        "dropout": options.lora_dropout,
        "rslora": options.rslora,
        "dora": options.dora,
        "train_modules": options.train_modules,
        "untie": options.untie,
        "targets": facts["targets"],
        "seed": options.seed,
        "overlong": options.overlong,
        "mixture": facts["mixture"],
    }
    return {
        "base-model": facts["base"],
        "tokenizer": facts["tokenizer"],
        "recipe": json.dumps(recipe, sort_keys=True),
        "data": facts["data"],
        "seq-len": str(options.seq_len),
        "loss": "cross_entropy",
    }
