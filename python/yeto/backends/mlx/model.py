# SPDX-License-Identifier: Apache-2.0
"""Loads a Hugging Face checkpoint into mlx-lm's model, and adds the adapter."""

from dataclasses import dataclass
from importlib import import_module
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx.utils import tree_flatten
from mlx_lm.models.base import create_causal_mask
from mlx_lm.models.rope_utils import initialize_rope

from yeto.backends.mlx.adapter import Adapter
from yeto.backends.mlx.config import (
    FAMILIES,
    choose_targets,
    mlx_arguments,
    rope_arguments,
    windows,
)
from yeto.backends.mlx.nf4 import Nf4Linear, round_experts
from yeto.errors import YetoError, first_line
from yeto.learner.base import BaseFolder
from yeto.learner.model import targets
from yeto.learner.model.targets import follows_tool
from yeto.learner.options import Options


@dataclass
class Model:
    """`network` is mlx-lm's model, in which some linear layers are replaced. `config` is
    Transformers'."""

    network: Any
    config: Any
    adapter: Adapter
    dtype: Any
    checkpointing: bool

    @property
    def blocks(self) -> list[tuple[Any, int | None]]:
        """Each block with its attention window."""
        return list(zip(self.network.model.layers, windows(self.config), strict=True))


def continue_row(block: Any, window: int | None, hidden: Any, cache: Any) -> Any:
    """mlx-lm's own pass through a block, for the next tokens of the one row in `cache`."""
    return block(hidden, create_causal_mask(hidden.shape[1], cache.offset, window), cache)


def stored_weights(base: BaseFolder) -> dict[str, Any]:
    """Each tensor is read from its file when it is first used."""
    files = (mx.load(str(base.path / name)) for name in base.weight_files)
    return {name: tensor for file in files for name, tensor in file.items()}


def load_model(options: Options, base: BaseFolder, config: Any, dtype: Any) -> Model:
    """Raises YetoError (E_MODEL) if the weights do not match the configuration."""
    modules, adapted = choose_targets(config, options.lora_targets, follows_tool(options))
    network = _frozen_network(base, config, dtype)
    bases = {}
    for name in [name for name, layer in network.named_modules() if isinstance(layer, nn.Linear)]:
        owner, leaf = _owner(network, name)
        layer, shape = owner[leaf], owner[leaf].weight.shape
        if options.base_quantization == "nf4" and targets.is_plain(name):
            mx.eval(layer.parameters())
            setattr(owner, leaf, layer := Nf4Linear(layer, options.nf4_double))
        bases[name] = layer, shape
    if options.base_quantization == "nf4" and options.nf4_experts != "off":
        for name, layer in network.named_modules():
            if ".switch_mlp." in name and "weight" in layer:
                layer.weight = round_experts(layer.weight, options.nf4_double)
    for _, tensor in tree_flatten(network.parameters()):
        mx.eval(tensor)  # One at a time, so that the stored type is never in memory as a whole.
    adapter = Adapter(options, modules, {name: bases[name] for name in adapted})
    for name, layer in adapter.layers.items():
        setattr(*_owner(network, name), layer)
    adapter.bind(mx.array(adapter.values))
    mx.clear_cache()
    return Model(network, config, adapter, dtype, options.gradient_checkpointing == "on")


def _frozen_network(base: BaseFolder, config: Any, dtype: Any) -> Any:
    family = import_module(f"mlx_lm.models.{FAMILIES[config.model_type]}")
    try:
        network = family.Model(family.ModelArgs.from_dict(mlx_arguments(config)))
        weights = {name: tensor.astype(dtype) for name, tensor in stored_weights(base).items()}
        if config.tie_word_embeddings:
            weights.setdefault("lm_head.weight", weights["model.embed_tokens.weight"])
        if config.model_type == "qwen3_moe":
            weights = network.sanitize(weights)  # It stacks the experts.
        wanted = dict(tree_flatten(network.parameters()))
        if missing := sorted(wanted.keys() - weights.keys()):
            raise ValueError(f"{len(missing)} weights are missing, starting with {missing[0]}")
        network.load_weights([(name, weights[name]) for name in wanted])
        for block in network.model.layers:  # mlx-lm's Qwen3-MoE would ignore the scaling.
            block.self_attn.rope = initialize_rope(**rope_arguments(config))
    except (KeyError, TypeError, ValueError) as error:
        raise YetoError(
            "E_MODEL",
            f"MLX cannot load the model: {first_line(error)}",
            str(base.path),
            "check that the weights match config.json, or use --island-backend torch",
        ) from error
    return network


def _owner(network: Any, name: str) -> tuple[Any, str]:
    """The module that has the layer of this full name, and the layer's name in it."""
    *path, leaf = name.split(".")
    for part in path:
        network = network[int(part) if part.isdigit() else part]
    return network, leaf
