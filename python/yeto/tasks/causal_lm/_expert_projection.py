# SPDX-License-Identifier: Apache-2.0
"""One projection of all experts on a GPU, with its adapter, and its start-up comparison.

The kernels are ours because the maintained ones wait for the device. PyTorch's `grouped_mm` loops
over the experts, except in bf16 on Hopper and data-centre Blackwell. Liger's reads a count back in
each layer, takes neither an adapter nor NF4, and computes gradients of frozen weights.
"""

from functools import cache
from typing import Any, NamedTuple

import torch

from yeto.backends.torch.nf4 import Nf4Weight
from yeto.learner.fast_paths import FastPath, is_on
from yeto.tasks.causal_lm import kernel_check
from yeto.tasks.causal_lm.kernel_check import Sample

NAME = "the Triton kernel for experts"
_UNPACKED_VALUES = 1 << 27  # Of the experts that leave NF4 together. The planner counts as many.


class Routes:
    """`ids` has the expert of each slot; `order` and `bounds` are as in `_expert_kernels`."""

    def __init__(self, ids: torch.Tensor, experts: int) -> None:
        self.ids = ids
        ascending, self.order = ids.sort(stable=True)
        numbers = torch.arange(experts + 1, device=ids.device, dtype=ids.dtype)
        self.bounds = torch.searchsorted(ascending, numbers, out_int32=True)


class Adapter(NamedTuple):
    a: torch.Tensor  # [experts, r, in]
    b: torch.Tensor  # [experts, out, r]
    scale: float


def unpacked_together(weight: Nf4Weight) -> list[tuple[int, int]]:
    """The first expert and the number of experts of each part that is unpacked at once."""
    experts = weight.shape[0]
    step = max(1, _UNPACKED_VALUES // weight.shape[1:].numel())
    return [(first, min(step, experts - first)) for first in range(0, experts, step)]


def project(
    x: torch.Tensor,
    weight: torch.Tensor | Nf4Weight,
    transpose: bool,
    adapter: Adapter | None,
    routes: Routes,
    tokens: int | None = None,
) -> torch.Tensor:
    """[slots, out] of `x` [slots or tokens, in], or with `tokens` the sum of each token's slots.
    `weight` is [experts, in, out], or with `transpose` [experts, out, in]."""
    a, b, scale = adapter or (None, None, 1.0)
    x = x.contiguous()
    with torch.no_grad():
        narrow = _narrow(x, adapter, routes)
    # Activation checkpointing stops once a layer's last input is saved. Saving before computing
    # thus skips the last projection and its unpacking.
    shape = (tokens or len(routes.ids), weight.shape[1 if transpose else 2])
    out = _Projection.apply(x, weight, a, b, narrow, scale, transpose, routes, shape)
    with torch.no_grad():
        _multiply(out.data, x, weight, transpose, (narrow, b) if adapter else None, routes)
    return out


class _Projection(torch.autograd.Function):
    """The gradients of `project`. The output is empty, and that function fills it."""

    @staticmethod
    def forward(ctx: Any, *inputs: Any) -> torch.Tensor:
        x, weight, a, b, narrow, ctx.scale, ctx.transpose, ctx.routes, shape = inputs
        ctx.input_shape = x.shape
        ctx.quantized = weight if isinstance(weight, Nf4Weight) else None
        is_trained = any(ctx.needs_input_grad[1:])
        ctx.save_for_backward(
            x if is_trained else None, None if ctx.quantized else weight, a, b, narrow
        )
        return x.new_empty(shape)

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        from yeto.tasks.causal_lm._expert_kernels import matrix_gradient

        x, weight, a, b, narrow = ctx.saved_tensors
        grad = grads[0].contiguous()
        slots = ctx.routes.order, ctx.routes.bounds
        adapter = None if a is None else Adapter(b.mT, a.mT, ctx.scale)
        grad_narrow = _narrow(grad, adapter, ctx.routes)
        low_rank = (grad_narrow, adapter.b) if adapter else None
        grad_x = grad.new_empty(ctx.input_shape)
        _multiply(grad_x, grad, ctx.quantized or weight, not ctx.transpose, low_rank, ctx.routes)
        grad_weight = grad_a = grad_b = None
        if ctx.needs_input_grad[1]:
            left, right = (grad, x) if ctx.transpose else (x, grad)
            grad_weight = matrix_gradient(weight, left, right, *slots)
        if ctx.needs_input_grad[2]:
            grad_a = matrix_gradient(a, grad_narrow, x, *slots)
        if ctx.needs_input_grad[3]:
            grad_b = matrix_gradient(b, grad, narrow, *slots)
        return grad_x, grad_weight, grad_a, grad_b, *[None] * 5


def _narrow(x: torch.Tensor, adapter: Adapter | None, routes: Routes) -> Any:
    """The scaled product with A, [slots, r]. None without an adapter."""
    from yeto.tasks.causal_lm._expert_kernels import multiply  # Only GPU builds have Triton.

    if adapter is None:
        return None
    narrow = x.new_empty(len(routes.ids), adapter.a.shape[1])
    multiply(narrow, x, adapter.a.mT, routes.order, routes.bounds, scale=adapter.scale)
    return narrow


def _multiply(
    out: torch.Tensor,
    x: torch.Tensor,
    weight: Any,
    transpose: bool,
    low_rank: tuple[torch.Tensor, Any] | None,
    routes: Routes,
) -> None:
    """Fills `out`, which has a row for each slot, or one for the sum of each token's slots.
    `low_rank` is the result of `_narrow`, and the adapter's B."""
    from yeto.tasks.causal_lm._expert_kernels import multiply

    slots = out if len(out) == len(routes.ids) else out.new_empty(len(routes.ids), out.shape[1])

    def fill(matrices: torch.Tensor, first: int) -> None:
        part = (low_rank[0], low_rank[1][first : first + len(matrices)].mT) if low_rank else None
        matrices = matrices.mT if transpose else matrices
        multiply(slots, x, matrices, routes.order, routes.bounds[first:], part)

    if isinstance(weight, Nf4Weight):
        for first, count in unpacked_together(weight):
            fill(weight.unpack(first, count), first)
    else:
        fill(weight, 0)
    if slots is not out:
        torch.sum(slots.unflatten(0, (len(out), -1)), dim=1, out=out)


def is_usable(device: torch.device, dtype: torch.dtype, weight_dtype: torch.dtype) -> bool:
    """Whether `project` is fast on this device, and has matched plain PyTorch in these types."""
    usable = is_on(FastPath.EXPERTS) and _has_tensor_cores(device)
    usable = usable and _matches_reference(device, dtype, weight_dtype)
    if usable:
        kernel_check.used.add(NAME)
    return usable


@cache
def _has_tensor_cores(device: torch.device) -> bool:
    """Triton does not use those of the T4 and V100, which have eight times their plain speed."""
    return device.type == "cuda" and torch.cuda.get_device_capability(device) >= (8, 0)


@cache
def _matches_reference(device: torch.device, dtype: torch.dtype, weight_dtype: torch.dtype) -> bool:
    """Projects tokens to slots and back, with both layouts of a weight. Every size ends inside a
    tile, and one expert gets no token."""
    tokens, hidden, width, experts, rank, scale = 83, 144, 80, 4, 2, 0.5
    chosen = torch.tensor([[3, 0], [2, 3], [0, 3]] * tokens, device=device)[:tokens]

    def fast(x: Any, weight: Any, a: Any, b: Any) -> torch.Tensor:
        routes = Routes(chosen.flatten(), experts)
        rows = project(x, weight, True, Adapter(a, b, scale), routes)
        return project(rows, weight, False, None, routes, tokens)

    def plain(x: Any, weight: Any, a: Any, b: Any) -> torch.Tensor:
        by_expert = x @ (weight + scale * b @ a).mT @ weight
        return by_expert[chosen, torch.arange(tokens, device=device)[:, None]].sum(dim=1)

    samples = [
        Sample((tokens, hidden), dtype),
        Sample((experts, width, hidden), weight_dtype, -0.2, 0.2),
        Sample((experts, rank, hidden), torch.float32, -0.2, 0.2),
        Sample((experts, width, rank), torch.float32),
    ]
    return kernel_check.verified(NAME, fast, plain, samples, device)
