# SPDX-License-Identifier: Apache-2.0
"""The matrix products of LoRA layers that share an input, forward and backward.

n layers make 5n + 3 calls, all of them products. Only the input and its narrow product with A are
kept for the backward pass. The adapter's part is written first and the frozen weight's product
adds to it, because that product is bound by arithmetic and reads its output at no cost.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from yeto.learner.fast_paths import FastPath, claim

claim(FastPath.LORA, __name__)


class Recomputed(NamedTuple):
    """A layer's input as a cheap function of tensors that the backward pass keeps anyway. The
    layer then computes it again instead of keeping it too."""

    function: Callable[..., torch.Tensor]
    tensors: tuple[torch.Tensor, ...]


class Projection(NamedTuple):
    """x·Wᵀ + bias + scale·(x·Aᵀ)·Bᵀ, of which A and B are trained."""

    weight: Callable[[], torch.Tensor]  # [out, in]. It may have to be unpacked or gathered first.
    bias: torch.Tensor | None  # [out]
    a: torch.Tensor  # [rank, in]
    b: torch.Tensor  # [out, rank]
    scale: float


class Factors(NamedTuple):
    """The A and B of n projections, or their gradients, in the type that is computed in."""

    stacked_a: torch.Tensor  # [n * rank, in]
    each_b: Sequence[torch.Tensor]

    def separate(self) -> list[torch.Tensor]:
        """Views in the order of `trained_factors`."""
        return [*self.stacked_a.chunk(len(self.each_b)), *self.each_b]


class Prepared(NamedTuple):
    """Factors that are cast already. Their gradients bypass autograd: the backward pass writes
    them into what `claim_gradients` returns."""

    factors: Factors
    claim_gradients: Callable[[], Factors]


def trained_factors(projections: Sequence[Projection]) -> list[torch.Tensor]:
    return [one.a for one in projections] + [one.b for one in projections]


def plain_projection(x: torch.Tensor, projection: Projection) -> torch.Tensor:
    """The formula in ordinary operators."""
    narrow = x @ projection.a.to(x.dtype).t()
    update = (narrow * projection.scale) @ projection.b.to(x.dtype).t()
    return torch.nn.functional.linear(x, projection.weight(), projection.bias) + update


def project(
    x: torch.Tensor,
    projections: Sequence[Projection],
    source: Recomputed | None = None,
    prepared: Prepared | None = None,
) -> tuple[torch.Tensor, ...]:
    """[..., out] of each projection for `x` [..., in]. All have the same rank and scale."""
    if torch.compiler.is_compiling():  # The compiler fuses the small steps itself.
        return tuple(plain_projection(x, one) for one in projections)
    device = x.device.type
    autocast = torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device)
    dtype = torch.get_autocast_dtype(device) if autocast else x.dtype
    if prepared and prepared.factors.stacked_a.dtype != dtype:  # A layer that stays in float32.
        prepared = None
    factors = prepared.factors if prepared else _cast(projections, dtype)
    rows = x.detach().flatten(0, -2).to(dtype)
    narrow = rows.new_empty(len(rows), len(factors.stacked_a))
    narrow.addmm_(rows, factors.stacked_a.t(), beta=0, alpha=projections[0].scale)
    # Activation checkpointing stops repeating a block once its last input is saved. Saving before
    # computing thus skips the product of a block's last layer, about 8 % of a step.
    source = source or Recomputed(torch.Tensor.detach, (rows,))
    outputs: tuple[torch.Tensor, ...] = _Gradients.apply(
        (source, narrow), projections, prepared, x, *trained_factors(projections)
    )
    parts = narrow.chunk(len(projections), dim=1)
    with torch.no_grad():
        for projection, part, b, out in zip(
            projections, parts, factors.each_b, outputs, strict=True
        ):
            flat = out.data.view(len(rows), len(b))
            if projection.bias is None:
                torch.mm(part, b.t(), out=flat)
            else:
                torch.addmm(projection.bias.to(dtype), part, b.t(), out=flat)
            flat.addmm_(rows, projection.weight().to(dtype).t())
    return outputs


def _cast(projections: Sequence[Projection], dtype: torch.dtype) -> Factors:
    each_a = [one.a.detach() for one in projections]
    stacked_a = each_a[0] if len(each_a) == 1 else torch.cat(each_a)
    return Factors(stacked_a.to(dtype), [one.b.detach().to(dtype) for one in projections])


class _Gradients(torch.autograd.Function):
    """The gradients of `project`. The outputs are empty, and that function fills them."""

    @staticmethod
    def forward(
        ctx: Any,
        kept: tuple[Recomputed, torch.Tensor],
        projections: Sequence[Projection],
        prepared: Prepared | None,
        x: torch.Tensor,
        *_trained: torch.Tensor,
    ) -> tuple[torch.Tensor, ...]:
        source, narrow = kept
        ctx.save_for_backward(*map(torch.Tensor.detach, source.tensors), narrow)
        ctx.input_function = source.function
        ctx.projections = projections
        ctx.prepared = prepared
        ctx.shape = x.shape
        return tuple(narrow.new_empty(*x.shape[:-1], len(one.b)) for one in projections)

    @staticmethod
    def backward(ctx: Any, *output_grads: Any) -> Any:
        *tensors, narrow = ctx.saved_tensors
        projections = ctx.projections
        if ctx.prepared:
            factors = ctx.prepared.factors
            gradients = ctx.prepared.claim_gradients()
        else:
            factors = _cast(projections, narrow.dtype)
            each_b = [torch.empty_like(b) for b in factors.each_b]
            gradients = Factors(torch.empty_like(factors.stacked_a), each_b)

        grads = [grad.flatten(0, -2) for grad in output_grads]
        inner = torch.empty_like(narrow)
        inner_parts = inner.chunk(len(grads), dim=1)
        narrow_parts = narrow.chunk(len(grads), dim=1)
        for index, grad in enumerate(grads):
            inner_parts[index].addmm_(
                grad, factors.each_b[index], beta=0, alpha=projections[0].scale
            )
            torch.mm(grad.t(), narrow_parts[index], out=gradients.each_b[index])
        rows = ctx.input_function(*tensors).flatten(0, -2).to(inner.dtype)
        torch.mm(inner.t(), rows, out=gradients.stacked_a)
        del rows

        grad_x = None
        if ctx.needs_input_grad[3]:
            grad_x = inner @ factors.stacked_a
            for grad, projection in zip(grads, projections, strict=True):
                grad_x.addmm_(grad, projection.weight().to(grad.dtype))
            grad_x = grad_x.view(ctx.shape)
        for_autograd = [None] * (2 * len(grads)) if ctx.prepared else gradients.separate()
        return None, None, None, grad_x, *for_autograd
