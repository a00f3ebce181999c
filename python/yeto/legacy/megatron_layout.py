# SPDX-License-Identifier: Apache-2.0
"""Checks that yeto.backends.megatron.layout had before the table of capabilities."""

from collections.abc import Mapping
from typing import Any

from yeto.backends.megatron.layout import Limits
from yeto.errors import YetoError
from yeto.learner.options import Options


def check_config(options: Options, config: Mapping[str, Any], limits: Limits, hint: str) -> None:
    for key, allowed in limits.items():
        if config.get(key) not in allowed:
            what = f"--island-backend megatron cannot train a model with {key} {config.get(key)}"
            raise YetoError("E_MODEL", what, options.model, hint)


def check_sizes(
    options: Options, config: Mapping[str, Any], also_split: Mapping[str, int | None]
) -> None:
    """Raises YetoError (E_CONFLICT) for a size that cannot be split evenly. `also_split` names more
    sizes that --tensor-parallel must divide."""
    tensor, pipeline = options.tensor_parallel, options.pipeline_parallel
    expert = options.expert_parallel
    keys = ("num_experts", "num_local_experts", "n_routed_experts")
    experts = next(filter(None, map(config.get, keys)), None)
    if expert > 1 and not experts:
        what = f"--expert-parallel {expert} needs a mixture-of-experts model"
        raise YetoError("E_CONFLICT", what, options.model, "remove --expert-parallel")
    split = {
        "attention heads": config.get("num_attention_heads"),
        "key-value heads": config.get("num_key_value_heads"),
        "intermediate size": config.get("intermediate_size"),
        "vocabulary size": config.get("vocab_size"),
        **also_split,
    }
    for name, size in split.items():
        check_divides(options, f"--tensor-parallel {tensor}", tensor, name, size)
    check_divides(options, f"--expert-parallel {expert}", expert, "number of experts", experts)
    for kind, parts in (("tensor", tensor), ("expert", expert)):
        flags = f"--{kind}-parallel {parts} times --pipeline-parallel {pipeline}"
        check_divides(options, flags, parts * pipeline, "number of trainer devices", options.ranks)


def check_divides(options: Options, flags: str, parts: int, name: str, size: int | None) -> None:
    if size and size % parts:
        what = f"{flags} does not divide the {name} ({size})"
        raise YetoError("E_CONFLICT", what, options.model, f"choose a divisor of {size}")
