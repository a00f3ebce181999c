# SPDX-License-Identifier: Apache-2.0
"""The forward pass of fused experts.

The plan may give them `expert_projection`. Otherwise, plain experts are left to Transformers. For
those with an adapter or in NF4, tokens are sorted by expert and multiplied in groups; their weights
get no gradient and are not kept for the backward pass, which unpacks them again.
"""

from functools import cached_property
from types import MethodType
from typing import Any

import torch

from yeto.backends.torch.expert_lora import add_update, unscaled_factors, wrappers_of
from yeto.backends.torch.nf4 import Nf4Weight
from yeto.kernels import expert_projection
from yeto.kernels.expert_projection import Adapter, Experts, Routes, unpacked_together
from yeto.kernels.plan import plan_of
from yeto.tasks.causal_lm.experts import weight_names


def install(model: Any) -> None:
    """Replaces the forward pass of fused experts, whether it is PEFT's, Transformers' or
    Liger's."""
    for path, module in model.named_modules():
        base = _base_of(module)
        if not (path.endswith(".experts") and weight_names(base)):
            continue
        if hasattr(base, "is_transposed"):
            module.forward = MethodType(_routed, module)
        elif not _is_plain(module):
            module.forward = MethodType(_llama4, module)


def operations(model: Any, dtype: torch.dtype) -> list[Experts]:
    """Those of the model's fused experts, if it computes in `dtype`."""
    weights = (one.down_proj for one in model.modules() if weight_names(one))
    return [Experts.of(dtype, one.dtype, *sorted(one.shape[1:], reverse=True)) for one in weights]


def _is_plain(module: Any) -> bool:
    return not wrappers_of(module) and not isinstance(module.down_proj, Nf4Weight)


def _compute_dtype(base: Any, x: torch.Tensor) -> torch.dtype:
    if x.is_cuda and torch.is_autocast_enabled("cuda"):
        return torch.get_autocast_dtype("cuda")
    return base.down_proj.dtype


def _has_kernel(base: Any, x: torch.Tensor) -> bool:
    return len(x) > 0 and plan_of(base).kernel(Experts(_compute_dtype(base, x), ())) is not None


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
    first, second = weight_names(base)
    groups: Routes | _Groups
    if _has_kernel(base, hidden_states):
        groups = Routes(top_k_index.flatten(), base.num_experts)
        rows = hidden_states
    elif _is_plain(module):
        return type(module).forward(module, hidden_states, top_k_index, top_k_weights)
    else:
        ids, order = top_k_index.flatten().sort(stable=True)
        groups = _Groups(ids, base.num_experts)
        rows = hidden_states[order // k]
    rows = _project(module, first, rows, groups)
    rows = base._apply_gate(rows) if base.has_gate else base.act_fn(rows)
    has_norm = getattr(base, "has_post_expert_norm", False)
    if isinstance(groups, Routes) and not (has_norm or base.has_bias):
        # The rest is linear. Weighting first keeps narrower rows for the router's gradient.
        rows = rows * top_k_weights.reshape(-1, 1).to(rows.dtype)
        return _project(module, second, rows, groups, tokens).to(hidden_states.dtype)
    rows = _project(module, second, rows, groups)
    if has_norm:
        rows = base._apply_post_expert_norm(rows, groups.ids)
    if isinstance(groups, _Groups):
        rows = rows.index_select(0, order.argsort())
    rows = rows.view(tokens, k, -1)
    return (rows * top_k_weights[..., None]).sum(dim=1).to(hidden_states.dtype)


def _llama4(module: Any, hidden_states: torch.Tensor) -> torch.Tensor:
    """Llama 4 passes all tokens once for each expert."""
    base, count = _base_of(module), len(hidden_states)
    ids = torch.arange(count, device=hidden_states.device) // (count // base.num_experts)
    groups = (Routes if _has_kernel(base, hidden_states) else _Groups)(ids, base.num_experts)
    gate, up = _project(module, "gate_up_proj", hidden_states, groups).chunk(2, dim=-1)
    return _project(module, "down_proj", up * base.act_fn(gate), groups)


def _project(
    module: Any, name: str, x: torch.Tensor, groups: Routes | _Groups, tokens: int | None = None
) -> torch.Tensor:
    base = _base_of(module)
    weight = getattr(base, name)
    adapter = _adapter_of(module, name)
    if isinstance(groups, Routes):
        x = x.to(_compute_dtype(base, x))
        transpose = not getattr(base, "is_transposed", True)
        out = expert_projection.project(x, weight, transpose, adapter, groups, tokens)
    else:
        x = x.to(weight.dtype)
        out = _FrozenProduct.apply(x, base, name, groups)
    if getattr(base, "has_bias", False):
        out = out + getattr(base, f"{name}_bias")[groups.ids]
    if adapter and isinstance(groups, _Groups):
        out = add_update(out, x, groups.ids, adapter.a, adapter.b * adapter.scale)
    return out


def _adapter_of(module: Any, name: str) -> Adapter | None:
    wrapper = wrappers_of(module).get(name)
    if wrapper is None or wrapper.disable_adapters or wrapper.merged:
        return None
    a, b, scale = unscaled_factors(wrapper)
    if hasattr(_base_of(module), "is_transposed"):
        return Adapter(a, b, scale)
    return Adapter(b.mT, a.mT, scale)  # PEFT takes Llama 4's inputs for its outputs.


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
    ends = groups.ends
    if x.is_cuda and not _has_grouped_mm(x, weight):
        ends = torch.tensor(groups.starts[1:])  # One wait for the layer, and not for each product.
    if not isinstance(weight, Nf4Weight):
        return _grouped_product(x, weight, ends, transpose)
    products = []
    for first, count in unpacked_together(weight):
        begin, end = groups.starts[first], groups.starts[first + count]
        if begin < end:
            rows, own = x[begin:end], ends[first : first + count] - begin
            products.append(_grouped_product(rows, weight.unpack(first, count), own, transpose))
    return torch.cat(products)


def _has_grouped_mm(x: torch.Tensor, weight: Any) -> bool:
    """Whether PyTorch has one kernel for all groups on this GPU."""
    aligned = all(size % 8 == 0 for size in weight.shape[1:])  # The kernel needs 16 bytes.
    major, _ = torch.cuda.get_device_capability(x.device)
    return aligned and x.dtype == torch.bfloat16 and major in (9, 10)


def _grouped_product(
    x: torch.Tensor, matrices: torch.Tensor, ends: torch.Tensor, transpose: bool
) -> torch.Tensor:
    from transformers.integrations import moe

    multiply = moe._grouped_mm if ends.is_cuda else moe._grouped_mm_fallback
    return multiply(x.contiguous(), matrices.mT if transpose else matrices, ends)
