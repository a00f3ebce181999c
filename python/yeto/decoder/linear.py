# SPDX-License-Identifier: Apache-2.0
"""The linear layers of a block: trained, frozen or quantized, with or without LoRA."""

from typing import Any

import torch

from yeto.backends.torch._lora_products import Recomputed


def joined(x: torch.Tensor, *layers: Any) -> list[torch.Tensor]:
    """The output of each layer. Their adapters share the product with A, and all products add up
    the gradient of `x` in one buffer."""
    if torch.compiler.is_compiling():
        return [layer(x) for layer in layers]
    outputs: dict[Any, torch.Tensor] = {}
    for layer in layers:
        if layer in outputs:
            continue
        if (group := getattr(layer, "input_group", None)) and layer.is_fast:
            outputs.update(zip(group.layers, group.outputs(x), strict=True))
        else:
            outputs[layer] = layer(x)
    return [outputs[layer] for layer in layers]


def from_source(layer: Any, source: Recomputed) -> torch.Tensor:
    """The layer's output for the input that `source` gives. An adapter does not keep that input."""
    x = source.function(*source.tensors)
    return layer(x, source=source) if hasattr(layer, "input_group") else layer(x)
