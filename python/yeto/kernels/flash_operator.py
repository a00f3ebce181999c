# SPDX-License-Identifier: Apache-2.0
"""PyTorch's FlashAttention operator for packed rows, with grouped heads, a window and sinks.

All supported versions of PyTorch have the operator, but their `varlen_attn` around it differs, and
takes grouped heads only from 2.12 on. The operator gets a wrapper for the compiler, since older
versions describe its results wrongly to it.

A sink only adds to the softmax's denominator. The backward pass rebuilds the softmax from the
log-sum-exp (Dao, 2023, algorithm 2), so it is exact when it is given the corrected one.
"""

from typing import Any

import torch
from torch import Tensor

from yeto.kernels.rows import Offsets


def attend(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    sinks: Tensor | None,
    offsets: Offsets,
    scale: float,
    reach: int,
) -> Tensor:
    """Causal attention of contiguous [tokens, heads, width] in half precision. `sinks` are [heads].
    A token sees `reach` tokens before itself, or all of its row if that is -1."""
    return _Attention.apply(query, key, value, sinks, (*offsets, reach < 0, scale, reach))


class _Attention(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, *inputs: Any) -> Tensor:
        *heads, sinks, ctx.settings = inputs
        out, log_sum = _forward(*heads, *ctx.settings, sinks)
        ctx.save_for_backward(sinks, *heads, out, log_sum)
        return out

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        sinks, *heads, out, log_sum = ctx.saved_tensors
        grad, grad_sinks = grads[0].contiguous(), None
        if sinks is not None:
            share = (sinks.float()[:, None] - log_sum).exp()
            grad_sinks = -(share * (grad.float() * out).sum(dim=-1).t()).sum(dim=1).to(sinks.dtype)
        return *_backward(grad, *heads, out, log_sum, *ctx.settings), grad_sinks, None


@torch.library.custom_op("yeto::_varlen_attn", mutates_args=())
def _forward(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    query_offsets: Tensor,
    key_offsets: Tensor,
    queries_max: int,
    keys_max: int,
    is_causal: bool,
    scale: float,
    window_size_left: int,
    sinks: Tensor | None,
) -> tuple[Tensor, Tensor]:
    """The output, and the log-sum-exp as float32 [heads, tokens]."""
    layout = query_offsets, key_offsets, queries_max, keys_max
    options = {"scale": scale, "window_size_left": window_size_left, "window_size_right": 0}
    out, log_sum, *_ = torch.ops.aten._flash_attention_forward(
        query, key, value, *layout, 0.0, is_causal, False, **options
    )
    if sinks is not None:
        without, log_sum = log_sum, torch.logaddexp(log_sum, sinks.float()[:, None])
        out.mul_((without - log_sum).exp().t()[..., None])
    return out, log_sum


@torch.library.custom_op("yeto::_varlen_attn_backward", mutates_args=())
def _backward(
    grad: Tensor,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    out: Tensor,
    log_sum: Tensor,
    query_offsets: Tensor,
    key_offsets: Tensor,
    queries_max: int,
    keys_max: int,
    is_causal: bool,
    scale: float,
    window_size_left: int,
) -> tuple[Tensor, Tensor, Tensor]:
    layout = query_offsets, key_offsets, queries_max, keys_max
    options = {"scale": scale, "window_size_left": window_size_left, "window_size_right": 0}
    # Without dropout, the kernel still reads the state of its random numbers.
    random = grad.new_zeros(2, dtype=torch.uint64), grad.new_empty(0)
    grad_query, grad_key, grad_value = torch.ops.aten._flash_attention_backward(
        grad, query, key, value, out, log_sum, *layout, 0.0, is_causal, *random, **options
    )
    return grad_query, grad_key, grad_value


@_forward.register_fake
def _forward_shapes(query: Tensor, *_: Any) -> tuple[Tensor, Tensor]:
    tokens, heads, _width = query.shape
    return torch.empty_like(query), query.new_empty(heads, tokens, dtype=torch.float32)


@_backward.register_fake
def _backward_shapes(_grad: Tensor, *inputs: Any) -> tuple[Tensor, ...]:
    return tuple(torch.empty_like(one) for one in inputs[:3])
