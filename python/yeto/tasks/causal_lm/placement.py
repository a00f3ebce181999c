# SPDX-License-Identifier: Apache-2.0
"""Puts each weight where it will stay while Transformers loads a model.

A weight that is cast, or fused from several stored tensors as experts are, is a copy of the mapped
file. Without this module every rank would hold all of these copies in host memory. Transformers
still does the renaming, casting, fusing and tying, so the values are those of `from_pretrained`.

Its own `distributed_config` is not used: it applies FSDP before adapters can be added, and it cuts
stored tensors into rows before it converts them, which is wrong for most conversions.
"""

import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import torch
from torch.nn.modules.module import register_module_parameter_registration_hook

from yeto.backends.torch._quantized_checkpoint import DequantizedSlice
from yeto.backends.torch._stored_codes import keep_codes
from yeto.backends.torch.nf4 import Nf4Weight, ShardableNf4Linear
from yeto.backends.torch.shard import blocks, rank_mesh
from yeto.tasks.causal_lm import experts
from yeto.tasks.causal_lm.layers import plain_layers

_Slot = tuple[torch.nn.Module, str]  # a module and the name of one of its parameters
_Hook = Callable[[Any, str, Any], torch.nn.Parameter | None]  # may replace a parameter as it is set


class Placement:
    """Call `from_pretrained` inside `loading()`. Then add adapters, call `insert_quantized`, apply
    FSDP if `sharded`, and call `fill`.

    Unless `sharded`, each weight moves to `device` as soon as it is loaded. If `quantized`, those
    that NF4 will replace stay views of the files, in their stored type.

    If `sharded`, only this rank's rows of the matrices inside blocks are kept, and the model has
    meta tensors in their place until `fill`.

    If `quantized`, some weights go to NF4 as they are loaded: fused experts if `with_experts`, and
    linear layers if `sharded` or stored in FP8. With `keeps_codes`, those that are stored in 4 bits
    stay so. Meta tensors stand in for both kinds until `insert_quantized`.
    """

    def __init__(
        self,
        device: torch.device,
        *,
        sharded: bool,
        quantized: bool = False,
        with_experts: bool = False,
        doubled: bool = True,
        keeps_codes: bool = False,
    ) -> None:
        self._device = device
        self._mesh: Any = rank_mesh(device) if sharded else None
        self._quantized, self._with_experts, self._doubled = quantized, with_experts, doubled
        self._keeps_codes = keeps_codes
        self._packed: dict[_Slot, Nf4Weight] = {}
        self._rows: dict[_Slot, torch.Tensor] = {}

    @contextmanager
    def loading(self, *, master_weights: bool = False) -> Iterator[None]:
        """With `master_weights`, a sharded model's parameters are read as float32, so that none
        is rounded. Its buffers keep the type that the model is loaded in."""
        packs = self._quantized or self._keeps_codes
        if self._mesh is None and self._device.type == "cpu" and not packs:
            yield
            return
        from transformers import modeling_utils

        original = modeling_utils.convert_and_load_state_dict_in_model

        def load(model: Any, state_dict: Any, load_config: Any, **more: Any) -> Any:
            if master_weights:  # the library casts to the type of the empty parameter
                for empty in filter(torch.is_floating_point, model.parameters()):
                    empty.data = empty.data.float()
            keys = _sources(model, state_dict, load_config.weight_mapping or [])
            kept = self._take_codes(model, state_dict, keys) if self._keeps_codes else set()
            sources = {path: state_dict[keys[path][0]] for path in keys.keys() - kept}
            prepare = self._prepare_moves if self._mesh is None else self._prepare_rows
            packed = self._weights_to_quantize(model, sources)
            # Those are read whole, since their scales depend on all rows.
            hook = prepare(
                model, {path: one for path, one in sources.items() if path not in packed}
            )
            hook = self._quantizing(set(packed.values()), hook)
            with register_module_parameter_registration_hook(hook):
                info, offloaded = original(model, state_dict, load_config, **more)
            info.missing_keys -= kept
            return info, offloaded

        with (
            patch.object(modeling_utils, original.__name__, load),
            # The library's reader threads would run ahead and hold any number of cast tensors.
            patch.dict(os.environ, HF_DEACTIVATE_ASYNC_LOAD="1"),
        ):
            yield

    def insert_quantized(self, model: Any) -> None:
        """Puts the weights that were quantized while loading in the place of their meta tensors."""
        for parent in list(model.modules()):
            for name, layer in parent.named_children():
                if (weight := self._packed.pop((layer, "weight"), None)) is not None:
                    setattr(parent, name, ShardableNf4Linear(weight, layer.bias))
        while self._packed:
            (module, name), weight = self._packed.popitem()
            delattr(module, name)
            setattr(module, name, weight)

    def fill(self, model: Any) -> None:
        """Gives a sharded model its rows, and memory to the adapters of meta tensors.
        LoRA matrices are left uninitialized. All ranks call this together."""
        for module in model.modules():
            for name, empty in list(module.named_parameters(recurse=False)):
                if (module, name) in self._rows:
                    rows = self._rows.pop((module, name))
                    # This way FSDP learns of the new tensor, and pads it at once.
                    value = {name: self._distributed(rows, empty)}
                    module.load_state_dict(value, strict=False, assign=True)
                elif empty.is_meta and not hasattr(empty, "to_local"):
                    real = torch.empty_like(empty, device=self._device)
                    setattr(module, name, torch.nn.Parameter(real, empty.requires_grad))
        _set_dora_magnitudes(model, self._mesh is not None)

    def _take_codes(
        self, model: Any, stored: dict[str, Any], keys: Mapping[str, list[str]]
    ) -> set[str]:
        """Takes the weights that stay in 4 bits out of `stored`, and returns their names."""
        slots = experts.fused_weights(model) | _linear_weights(model)
        kept = set()
        for path in sorted(slots.keys() & keys.keys() - _tied_weights(model)):
            module, name = slots[path]
            empty = getattr(module, name)
            weight = keep_codes([stored[key] for key in keys[path]], empty, self._device)
            if weight is not None:
                self._hold(slots[path], weight)
                setattr(module, name, _stand_in(empty))
                kept.add(path)
                for key in keys[path]:
                    del stored[key]
        return kept

    def _hold(self, slot: _Slot, weight: Nf4Weight) -> None:
        """Keeps the weight, or this rank's part of it, for `insert_quantized`."""
        if self._mesh is not None:
            weight.packed = self._keep_rows((weight, "packed"), weight.packed)
        self._packed[slot] = weight

    def _weights_to_quantize(self, model: Any, sources: Mapping[str, Any]) -> dict[str, _Slot]:
        if not self._quantized:
            return {}
        found = experts.fused_weights(model) if self._with_experts else {}
        for path, slot in _linear_weights(model).items():
            if self._mesh is not None or isinstance(sources.get(path), DequantizedSlice):
                found[path] = slot
        tied = _tied_weights(model)
        return {path: slot for path, slot in found.items() if path not in tied}

    def _quantizing(self, slots: set[_Slot], otherwise: _Hook) -> _Hook:
        def quantize(module: Any, name: str, value: Any) -> torch.nn.Parameter | None:
            if (module, name) not in slots:
                return None if isinstance(module, Nf4Weight) else otherwise(module, name, value)
            if name == "weight":
                weight = Nf4Weight(value, 1, self._doubled, self._device)
            else:
                weight = experts.quantize(name, value, self._doubled, self._device)
            self._hold((module, name), weight)
            return _stand_in(value)

        return quantize

    def _prepare_moves(self, model: Any, sources: Mapping[str, Any]) -> _Hook:
        """Returns the hook that moves each loaded weight."""
        staying = set()
        for path in plain_layers(model) if self._quantized else ():
            layer = model.get_submodule(path)
            staying.add(layer)
            if (stored := sources.get(f"{path}.weight")) is not None:
                layer.weight.data = layer.weight.data.to(stored[:1].dtype)

        def move(module: Any, name: str, value: Any) -> torch.nn.Parameter | None:
            return None if module in staying else _loaded(value.detach().to(self._device), value)

        return move

    def _prepare_rows(self, model: Any, sources: Mapping[str, Any]) -> _Hook:
        """Asks the library for only this rank's rows wherever that is right, by giving it DTensors.
        Returns the hook that takes the rows of each loaded matrix."""
        ranks, rank = self._mesh.size(), self._mesh.get_local_rank()
        wanted: dict[_Slot, torch.Tensor] = {}
        for path, (module, name) in _block_matrices(model).items():
            empty = wanted[module, name] = getattr(module, name)
            # The library cannot stack the experts of a rank that gets none.
            if path in sources and len(empty.chunk(ranks)) == ranks:
                part = self._distributed(empty.detach().chunk(ranks)[rank], empty)
                setattr(module, name, torch.nn.Parameter(part, empty.requires_grad))

        def take_rows(module: Any, name: str, value: Any) -> torch.nn.Parameter | None:
            return self._keep_rows((module, name), value) if (module, name) in wanted else None

        return take_rows

    def _keep_rows(self, slot: _Slot, value: Any) -> torch.nn.Parameter:
        """Keeps this rank's rows for `fill`, and returns the meta tensor that stands in."""
        if hasattr(value, "to_local"):
            rows = value.detach().to_local()
        else:
            rank, share = self._mesh.get_local_rank(), -(-len(value) // self._mesh.size())
            rows = value.detach()[rank * share : (rank + 1) * share]
        # A copy, because a view would keep the whole tensor alive.
        self._rows[slot] = rows.to(self._device, copy=True)
        return _stand_in(value)

    def _distributed(self, rows: torch.Tensor, whole: torch.Tensor) -> torch.Tensor:
        from torch.distributed.tensor import DTensor, Shard

        return DTensor.from_local(
            rows.contiguous(), self._mesh, [Shard(0)], shape=whole.shape, stride=whole.stride()
        )


def _loaded(data: torch.Tensor, like: torch.Tensor) -> torch.nn.Parameter:
    """A parameter that the library will not initialize with random values."""
    parameter: Any = torch.nn.Parameter(data, like.requires_grad)
    parameter._is_hf_initialized = True
    return parameter


def _stand_in(value: torch.Tensor) -> torch.nn.Parameter:
    return _loaded(torch.empty(value.shape, dtype=value.dtype, device="meta"), value)


def _linear_weights(model: Any) -> dict[str, _Slot]:
    return {f"{path}.weight": (model.get_submodule(path), "weight") for path in plain_layers(model)}


def _tied_weights(model: Any) -> set[str]:
    return {*model.all_tied_weights_keys, *model.all_tied_weights_keys.values()}


def _block_matrices(model: Any) -> dict[str, _Slot]:
    """By name. Tied ones are left out, because the library compares their values."""
    inside = {module for block in blocks(model) for module in block.modules()}
    tied = _tied_weights(model)
    return {
        path: (module, path.rpartition(".")[2])
        for prefix, module in model.named_modules()
        if module in inside
        for path, value in module.named_parameters(prefix, recurse=False)
        if value.dim() > 1 and value.is_floating_point() and path not in tied
    }


def _sources(model: Any, stored: Mapping[str, Any], mapping: list[Any]) -> dict[str, list[str]]:
    """The parameters whose rows are rows of a stored tensor, or stored experts. Each name has the
    name of that tensor, or the names of all experts' matrices in the order of their values."""
    from transformers import core_model_loading as library

    def stacks_experts(first: Any, *others: Any) -> bool:
        stacks = isinstance(first, library.MergeModulelist) and first.dim == 0
        return stacks and all(isinstance(o, library.Concatenate) and o.dim > 0 for o in others)

    renamings = [one for one in mapping if isinstance(one, library.WeightRenaming)]
    converters = [one for one in mapping if isinstance(one, library.WeightConverter)]
    steps = {pattern: one.operations for one in converters for pattern in one.source_patterns}
    expected, prefix = model.state_dict(), model.base_model_prefix
    sources = defaultdict(list)
    for key in sorted(stored, key=library.dot_natural_key):
        name, pattern = library.rename_source_key(key, renamings, converters, prefix, expected)
        if name in expected and (pattern is None or stacks_experts(*steps[pattern])):
            sources[name, pattern].append(key)
    # Any other number of rows is an error, which all ranks should find and not only some.
    wrong = {
        name
        for (name, pattern), keys in sources.items()
        if list(expected[name].shape[:1])
        != ([len(keys)] if pattern else stored[keys[0]].get_shape()[:1])
    }
    found = {}
    for name in {name for name, _ in sources} - wrong:
        matrices = [sources[name, one] for one in (None, *steps) if (name, one) in sources]
        found[name] = [key for expert in zip(*matrices, strict=False) for key in expert]
    return found


@torch.no_grad()
def _set_dora_magnitudes(model: Any, sharded: bool) -> None:
    """They begin as the norms of the base weight's rows, which PEFT could not yet read."""
    for layer in model.modules():
        for magnitude in getattr(layer, "lora_magnitude_vector", {}).values():
            if not (sharded or isinstance(layer.get_base_layer(), ShardableNf4Linear)):
                continue
            weight = layer.get_base_layer().weight
            weight = weight.full_tensor() if hasattr(weight, "full_tensor") else weight
            norms = magnitude.get_weight_norm(weight, weight.new_zeros(1, 1), 0.0)
            magnitude.weight.data = norms.to(magnitude.weight.dtype)
