# SPDX-License-Identifier: Apache-2.0
"""Adds LoRA adapters to the linear layers of a Megatron model.

Every rank has the whole adapter and computes with the rows or columns that belong to its part of a
layer. A layer that joins several Hugging Face modules gets one adapter for each, as PEFT has them.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from megatron.core import tensor_parallel
from torch.nn import functional

from yeto.backends.megatron.pieces import Place, Shapes, locate
from yeto.backends.torch.expert_lora import add_update, factors_of, wrappers_of


class Factors(NamedTuple):
    """A whole adapter adds `scale` · `b` · `a` to a weight. All of a model have the same scale."""

    a: torch.Tensor
    b: torch.Tensor
    scale: float


Source = Callable[[], Factors | None]  # None while the adapter is disabled.


def attach_adapters(model: Any, adapted: Any, shapes: Shapes, dropout: float) -> None:
    """`adapted` is the Transformers model inside the PEFT model. Its adapters are real tensors on
    this rank's device, and PEFT's `disable_adapter` turns them off here too."""
    adapters = {
        f"{name}.weight": partial(_peft_factors, module)
        for name, module in adapted.named_modules()
        if hasattr(module, "lora_A")
    }
    for layer, places in layers_of(model, shapes):
        adapt_layer(layer, places, adapters, dropout)
    for layer in model.decoder.layers:
        original = adapted.model.layers[layer.layer_number - 1].mlp
        for name, wrapper in wrappers_of(getattr(original, "experts", None)).items():
            _adapt_experts(
                layer.mlp, "linear_fc2" if name == "down_proj" else "linear_fc1", wrapper
            )


def _adapt_experts(mlp: Any, linear: str, wrapper: Any) -> None:
    """Transformer Engine has one layer for all experts of a rank, and Megatron one for each."""
    modules, own = getattr(mlp.experts, "local_experts", [mlp.experts]), mlp.local_expert_indices
    count = len(own) // len(modules)
    for module, first in zip(modules, own[::count], strict=True):
        hook = partial(_add_expert_update, wrapper, slice(first, first + count))
        getattr(module, linear).register_forward_hook(hook)


def _add_expert_update(
    wrapper: Any, experts: slice, _layer: Any, inputs: tuple[Any, ...], result: Any
) -> Any:
    """A layer of several experts gets sorted rows, and a list of how many each expert has."""
    if wrapper.disable_adapters:
        return None
    (rows, *counts), (output, bias) = inputs, result
    ids = torch.repeat_interleave(torch.tensor(counts[0])).to(rows.device) if counts else None
    return add_update(output, rows, ids, *factors_of(wrapper, experts)), bias


def layers_of(model: Any, shapes: Shapes) -> list[tuple[Any, list[Place]]]:
    """The module of each parameter of a GPTModel, and the stored tensors that it joins."""
    return [
        (model.get_submodule(name.rpartition(".")[0]), locate(model, name, parameter, shapes))
        for name, parameter in model.named_parameters()
    ]


def adapt_layer(
    layer: Any, places: Sequence[Place], adapters: Mapping[str, Source], dropout: float
) -> None:
    """Gives one of `layers_of` those `adapters` that have the names of its stored weights."""
    if any(place.name in adapters for place in places):
        layer.register_forward_hook(_Hook(places, adapters, dropout, layer.weight.device))


def join_outputs(parts: Sequence[torch.Tensor], groups: int) -> torch.Tensor:
    """Orders the outputs of several modules as the Megatron layer that joins them does."""
    if len(parts) == 1:
        return parts[0]
    return torch.cat([part.unflatten(-1, (groups, -1)) for part in parts], dim=-1).flatten(-2)


def _peft_factors(layer: Any) -> Factors | None:
    if layer.disable_adapters:
        return None
    (name,) = layer.active_adapters
    return Factors(layer.lora_A[name].weight, layer.lora_B[name].weight, layer.scaling[name])


class _Hook:
    """Joins the small matrices of a layer's adapters, so that its input and output are read once.
    Between the layers, tensor-parallel ranks have different tokens, and only the narrow product
    with A travels."""

    def __init__(
        self,
        places: Sequence[Place],
        adapters: Mapping[str, Source],
        dropout: float,
        device: torch.device,
    ) -> None:
        self._places, self._dropout = places, dropout
        self._sources = {one.name: adapters[one.name] for one in places if one.name in adapters}
        self._widths = widths = [one.part[0].stop - one.part[0].start for one in places]
        order = join_outputs(torch.arange(sum(widths)).split(widths), places[0].groups)
        self._order = order.to(device) if places[0].groups > 1 else None

    def __call__(self, layer: Any, inputs: tuple[Any, ...], result: Any) -> Any:
        found = {name: one for name, source in self._sources.items() if (one := source())}
        if not found:
            return None
        hidden, (output, bias) = inputs[0].flatten(0, -2), result
        place = next(one for one in self._places if one.name in found)
        (rows, columns), first = place.part, found[place.name]
        splits_input = columns.stop - columns.start < first.a.shape[1]
        splits_output = rows.stop - rows.start < len(first.b)
        downs = [one.a[:, columns] if splits_input else one.a for one in found.values()]
        narrow = self._narrow(hidden, downs, self._dropout if layer.training else 0.0)
        if splits_input:
            narrow = tensor_parallel.reduce_scatter_to_sequence_parallel_region(narrow)
        elif splits_output:
            narrow = tensor_parallel.gather_from_sequence_parallel_region(narrow)
        ups = []
        for (name, *_, (rows, _)), width in zip(self._places, self._widths, strict=True):
            if name in found:
                ups.append(found[name].b[rows] if splits_output else found[name].b)
            else:
                ups.append(first.b.new_empty(width, 0))
        up = (torch.block_diag(*ups) if ups[1:] else ups[0]).to(hidden.dtype)
        if self._order is not None:
            up = up.index_select(0, self._order)
        total = torch.addmm(output.flatten(0, -2), narrow * first.scale, up.t())
        return total.view_as(output), bias

    @staticmethod
    def _narrow(hidden: torch.Tensor, downs: list[torch.Tensor], dropout: float) -> torch.Tensor:
        if dropout:  # As in PEFT, each adapter has its own mask.
            parts = [functional.dropout(hidden, dropout) @ a.to(hidden.dtype).t() for a in downs]
            return torch.cat(parts, dim=1)
        return hidden @ (torch.cat(downs) if downs[1:] else downs[0]).to(hidden.dtype).t()
