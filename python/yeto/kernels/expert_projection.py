# SPDX-License-Identifier: Apache-2.0
"""One projection of all experts on a GPU, with its adapter.

The kernels are ours because the maintained ones wait for the device. PyTorch's `grouped_mm` loops
over the experts, except in bf16 on Hopper and data-centre Blackwell. Liger's reads a count back in
each layer, takes neither an adapter nor NF4, and computes gradients of frozen weights.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from yeto.backends.torch.nf4 import Nf4Weight
from yeto.kernels.operation import ENDS, Operation, Sample
from yeto.kernels.rows import Ends
from yeto.learner.fast_paths import FastPath, claim

NAME = "the Triton kernel for experts"
_UNPACKED_VALUES = 1 << 27  # Of the experts that leave NF4 together. The planner counts as many.
_CHOSEN = ((3, 0), (2, 3), (0, 3))  # The experts of the comparison's tokens. One gets none.
_EXPERTS, _RANK, _SCALE = 4, 2, 0.5
_HIDDEN_MAX, _WIDTH_MAX = 2048, 1024  # Wider experts would only cost the comparison memory.

claim(FastPath.EXPERTS, __name__, "yeto.kernels.expert_kernels")


class Routes:
    """`ids` has the expert of each slot; `order` and `bounds` are as in `expert_kernels`."""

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
        from yeto.kernels.expert_kernels import matrix_gradient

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
    from yeto.kernels.expert_kernels import multiply  # Only GPU builds have Triton.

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
    from yeto.kernels.expert_kernels import multiply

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


@dataclass(frozen=True)
class Experts(Operation):
    """Projects tokens to slots and back, with both layouts of a weight. It stands for all uses of
    `project` that compute in this type."""

    name = "experts"
    time = 0

    dtype: torch.dtype

    @classmethod
    def of(cls, dtype: torch.dtype, stored: torch.dtype, hidden: int, width: int) -> "Experts":
        hidden, width = min(hidden, _HIDDEN_MAX), min(width, _WIDTH_MAX)
        size = hidden**-0.5
        samples = [
            Sample("the input", (ENDS[-1], hidden), dtype, 0),
            Sample("the weight", (_EXPERTS, width, hidden), stored, None, -size, size),
            Sample("LoRA's A", (_EXPERTS, _RANK, hidden), torch.float32, None, -size, size),
            Sample("LoRA's B", (_EXPERTS, width, _RANK), torch.float32),
        ]
        return cls(dtype, samples)

    def reference(self, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        x, weight, a, b = (one.to(tensors[0].dtype) for one in tensors)
        chosen, out = _chosen(x), torch.zeros_like(x)
        for expert in range(_EXPERTS):
            tokens = (chosen == expert).nonzero()[:, 0]
            own = x[tokens]
            rows = own @ weight[expert].mT + (_SCALE * (own @ a[expert].mT)) @ b[expert].mT
            out = out.index_add(0, tokens, rows @ weight[expert])
        return out


def there_and_back(_operation: Experts, _ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
    x, weight, a, b = tensors
    routes = Routes(_chosen(x).flatten(), _EXPERTS)
    rows = project(x, weight, True, Adapter(a, b, _SCALE), routes)
    # FSDP gives the kernel float32 weights in the type that it computes in.
    return project(rows, weight.to(x.dtype), False, None, routes, len(x))


def _chosen(x: torch.Tensor) -> torch.Tensor:
    return torch.tensor(_CHOSEN, device=x.device).repeat(len(x), 1)[: len(x)]
