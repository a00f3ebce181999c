# SPDX-License-Identifier: Apache-2.0
"""Computes frozen fused experts that have an adapter or are kept in NF4.

Tokens are sorted by expert and multiplied in groups. The weights get no gradient and are not kept
for the backward pass, which unpacks them again.
"""

from functools import cached_property
from types import MethodType
from typing import Any

import torch

from yeto.backends.torch.expert_lora import add_update, factors_of, wrappers_of
from yeto.backends.torch.nf4 import Nf4Weight
from yeto.tasks.causal_lm.experts import weight_names

_UNPACKED_VALUES = 1 << 27  # Of the experts that leave NF4 together. The planner counts as many.


def install(model: Any) -> None:
    """Replaces the forward pass of all such experts, whether it is PEFT's, Transformers' or
    Liger's."""
    for path, module in model.named_modules():
        base = _base_of(module)
        is_fused = path.endswith(".experts") and weight_names(base)
        if is_fused and (module is not base or isinstance(base.down_proj, Nf4Weight)):
            forward = _routed if hasattr(base, "is_transposed") else _llama4
            module.forward = MethodType(forward, module)


def _base_of(module: Any) -> Any:
    return module.get_base_layer() if wrappers_of(module) else module


class _Groups:
    """Rows that are sorted by expert. `ids` has the expert of each."""

    def __init__(self, ids: torch.Tensor, experts: int) -> None:
        self.ids = ids
        numbers = torch.arange(experts, device=ids.device, dtype=ids.dtype)
        self.ends = torch.searchsorted(ids, numbers, right=True, out_int32=True)

    @cached_property
    def starts(self) -> list[int]:
        """The first row of each expert, and the number of rows. It waits for the device."""
        return [0, *self.ends.tolist()]


def _routed(
    module: Any, hidden_states: torch.Tensor, top_k_index: torch.Tensor, top_k_weights: torch.Tensor
) -> torch.Tensor:
    """[tokens, hidden], given each token's experts and their weights as [tokens, k]."""
    base, (tokens, k) = _base_of(module), top_k_index.shape
    ids, order = top_k_index.flatten().sort(stable=True)
    groups, (first, second) = _Groups(ids, base.num_experts), weight_names(base)
    rows = _project(module, first, hidden_states[order // k], groups)
    rows = base._apply_gate(rows) if base.has_gate else base.act_fn(rows)
    rows = _project(module, second, rows, groups)
    if getattr(base, "has_post_expert_norm", False):
        rows = base._apply_post_expert_norm(rows, ids)
    rows = rows.index_select(0, order.argsort()).view(tokens, k, -1)
    return (rows * top_k_weights[..., None]).sum(dim=1).to(hidden_states.dtype)


def _llama4(module: Any, hidden_states: torch.Tensor) -> torch.Tensor:
    """Llama 4 passes all tokens once for each expert."""
    base, count = _base_of(module), len(hidden_states)
    ids = torch.arange(count, device=hidden_states.device) // (count // base.num_experts)
    groups = _Groups(ids, base.num_experts)
    gate, up = _project(module, "gate_up_proj", hidden_states, groups).chunk(2, dim=-1)
    return _project(module, "down_proj", up * base.act_fn(gate), groups)


def _project(module: Any, name: str, x: torch.Tensor, groups: _Groups) -> torch.Tensor:
    base, wrapper = _base_of(module), wrappers_of(module).get(name)
    x = x.to(getattr(base, name).dtype)
    out = _FrozenProduct.apply(x, base, name, groups)
    if getattr(base, "has_bias", False):
        out = out + getattr(base, f"{name}_bias")[groups.ids]
    if wrapper is None or wrapper.disable_adapters or wrapper.merged:
        return out
    a, b = factors_of(wrapper)
    if not hasattr(base, "is_transposed"):  # PEFT takes Llama 4's inputs for its outputs.
        a, b = b.mT, a.mT
    return add_update(out, x, groups.ids, a, b)


class _FrozenProduct(torch.autograd.Function):
    """It looks the weight up in each pass, because FSDP exchanges a module's parameters."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, base: Any, name: str, groups: _Groups) -> torch.Tensor:
        transpose = not getattr(base, "is_transposed", True)
        ctx.operands = base, name, groups, transpose
        return _multiply(x, getattr(base, name), groups, transpose)

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        base, name, groups, transpose = ctx.operands
        return _multiply(grads[0], getattr(base, name), groups, not transpose), None, None, None


def _multiply(x: torch.Tensor, weight: Any, groups: _Groups, transpose: bool) -> torch.Tensor:
    """Each row of `x` times its expert's matrix, or times the transpose."""
    if not isinstance(weight, Nf4Weight):
        return _grouped_product(x, weight, groups.ends, transpose)
    experts, products = weight.shape[0], []
    step = max(1, _UNPACKED_VALUES // weight.shape[1:].numel())
    for first in range(0, experts, step):
        count = min(step, experts - first)
        begin, end = groups.starts[first], groups.starts[first + count]
        if begin < end:
            rows, ends = x[begin:end], groups.ends[first : first + count] - begin
            products.append(_grouped_product(rows, weight.unpack(first, count), ends, transpose))
    return torch.cat(products)


def _grouped_product(
    x: torch.Tensor, matrices: torch.Tensor, ends: torch.Tensor, transpose: bool
) -> torch.Tensor:
    from transformers.integrations import moe

    aligned = all(size % 8 == 0 for size in matrices.shape[1:])  # The kernel needs 16 bytes.
    multiply = moe._grouped_mm if x.is_cuda and aligned else moe._grouped_mm_fallback
    return multiply(x.contiguous(), matrices.mT if transpose else matrices, ends)
