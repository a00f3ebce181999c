# SPDX-License-Identifier: Apache-2.0
"""The gated delta rule, Mamba-2's scan and the short convolution, for packed rows.

Each reference calls Transformers' PyTorch code, `function`, which knows no rows.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch.nn import functional

from yeto.backends.torch.cuda import linear_attention_problem
from yeto.kernels.operation import Operation
from yeto.kernels.rows import Ends, lengths, offsets, row_numbers
from yeto.learner.fast_paths import FastPath, claim

# The reference loop's backward pass is quadratic in its input's length, so it gets short pieces.
_PIECE_TOKENS = 256

claim(FastPath.LINEAR_ATTENTION, __name__)


@dataclass(frozen=True)
class Recurrent(Operation):
    function: Callable[..., Any] = field(compare=False)


@dataclass(frozen=True)
class DeltaRule(Recurrent):
    """Queries, keys, values, the logarithm of the decay, and beta: [batch, length, heads, ...]."""

    name = "the gated delta rule"
    slack = 2  # Kernels keep each chunk's state and factors in half precision.

    normalizes: bool  # Queries and keys.

    def reference(self, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        parts = []
        for row in zip(*(t.split(lengths(ends), dim=1) for t in tensors), strict=True):
            state = None
            for piece in zip(*(t.split(_PIECE_TOKENS, dim=1) for t in row), strict=True):
                out, state = self.function(
                    *piece,
                    chunk_size=min(64, piece[0].shape[1]),
                    initial_state=state,
                    output_final_state=True,
                    use_qk_l2norm_in_kernel=self.normalizes,
                )
                parts.append(out)
        return torch.cat(parts, dim=1)


def fla_delta(operation: DeltaRule, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
    from fla.ops.gated_delta_rule import chunk_gated_delta_rule

    batch = len(tensors[0])
    out, _ = chunk_gated_delta_rule(
        *_one_sequence(*tensors),
        cu_seqlens=offsets(ends, batch, tensors[0].device),
        use_qk_l2norm_in_kernel=operation.normalizes,
    )
    return out.squeeze(0).unflatten(0, (batch, -1))


@dataclass(frozen=True)
class Convolution(Recurrent):
    """States [batch, channels, length], a weight [channels, taps], and perhaps a bias."""

    name = "the convolution"
    time = 2

    taps: int
    activation: str | None
    dilation: int

    def reference(self, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        x, *parameters = tensors
        dilation = {"dilation": self.dilation} if self.dilation != 1 else {}
        convolve = partial(self.function, activation=self.activation, **dilation)
        if len(ends) == 2:
            return convolve(x, *parameters)
        gap = (self.taps - 1) * self.dilation  # So many zeros are put between the rows.
        places = torch.arange(ends[-1], device=x.device) + gap * row_numbers(ends, 1, x.device)[0]
        spaced = x.new_zeros(*x.shape[:2], ends[-1] + gap * (len(ends) - 2))
        return convolve(spaced.index_copy(2, places, x), *parameters).index_select(2, places)


def cuda_conv(
    operation: Convolution, ends: Ends, x: torch.Tensor, *parameters: torch.Tensor
) -> torch.Tensor:
    from causal_conv1d import causal_conv1d_fn

    by_token = x.transpose(1, 2).contiguous().transpose(1, 2)  # `seq_idx` needs this.
    numbers = row_numbers(ends, len(x), x.device)
    return causal_conv1d_fn(by_token, *parameters, seq_idx=numbers, activation=operation.activation)


def fla_conv(
    operation: Convolution, ends: Ends, x: torch.Tensor, *parameters: torch.Tensor
) -> torch.Tensor:
    from fla.modules.causal_conv1d import causal_conv1d

    (flat,) = _one_sequence(x.transpose(1, 2).contiguous())
    starts = offsets(ends, len(x), x.device)
    out, _ = causal_conv1d(flat, *parameters, cu_seqlens=starts, activation=operation.activation)
    return out.squeeze(0).unflatten(0, (len(x), -1)).transpose(1, 2)


@dataclass(frozen=True)
class MambaScan(Recurrent):
    """x, dt, A, B, C, D and the bias of dt (Dao and Gu, 2024). A, D and the bias are [heads], and
    the others are [batch, length, ...]."""

    name = "the Mamba-2 scan"
    slack = DeltaRule.slack

    library: Callable[..., Any] = field(compare=False)  # It calls mamba-ssm if that is installed.
    chunk_size: int
    softplus: bool
    limit: tuple[float, float]

    def reference(self, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        x, dt, a, b, c, d, bias = tensors
        scan = partial(
            self.function, D=d, dt_bias=bias, dt_softplus=self.softplus, dt_limit=self.limit
        )
        rows = zip(*(t.split(lengths(ends), dim=1) for t in (x, dt, b, c)), strict=True)
        parts = [scan(*row[:2], a, *row[2:], min(self.chunk_size, row[0].shape[1])) for row in rows]
        return torch.cat(parts, dim=1)


def cuda_scan(operation: MambaScan, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
    *first, d, bias = tensors
    return operation.library(
        *first,
        operation.chunk_size,
        D=d,
        dt_bias=bias,
        seq_idx=row_numbers(ends, len(first[0]), d.device),
        dt_softplus=operation.softplus,
        dt_limit=operation.limit,
    )


def fla_scan(operation: MambaScan, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
    """The scan is linear attention with a decay: C is the query, and B is the key."""
    from fla.ops.simple_gla import chunk_simple_gla

    x, dt, a, b, c, d, bias = tensors
    dt = dt.float() + bias
    dt = (functional.softplus(dt) if operation.softplus else dt).clamp(*operation.limit)
    query, key = (t.repeat_interleave(x.shape[2] // t.shape[2], dim=2) for t in (c, b))
    flat = _one_sequence(query, key, (x * dt[..., None]).to(x.dtype), a * dt)
    out, _ = chunk_simple_gla(*flat, scale=1.0, cu_seqlens=offsets(ends, len(x), x.device))
    return out.reshape(x.shape) + d[:, None] * x


def obstacle(operation: Operation, device: torch.device, package: str) -> str | None:
    if isinstance(operation, Convolution) and operation.dilation != 1:
        return "it takes no dilation"
    has_products = isinstance(operation, DeltaRule | MambaScan)
    if has_products and operation.dtype == torch.float32 and device.type == "cuda":
        return "it would round float32 to TF32"
    is_mamba = isinstance(operation, MambaScan)
    return linear_attention_problem(device, is_mamba) if package == "fla" else None


def _one_sequence(*tensors: torch.Tensor) -> list[torch.Tensor]:
    """[batch, length, ...] as [1, batch * length, ...], which kernels need with `cu_seqlens`."""
    return [tensor.flatten(0, 1)[None] for tensor in tensors]
