# SPDX-License-Identifier: Apache-2.0
"""cuDNN's attention for long rows. FlashAttention-2 does not use the matrix instructions of Hopper
and data-centre Blackwell GPUs, and reaches about 35 % of an H100's peak (Shah and others, 2024).

cuDNN builds a plan for each new shape. So each long row is a call of its own, and is padded to one
of few lengths. Attention is causal, so no token sees the padding.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from itertools import accumulate, groupby

import torch
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

from yeto.kernels.attention import LongAttention
from yeto.kernels.flash_attention import is_newer_in_use
from yeto.kernels.rows import Ends, lengths
from yeto.learner.fast_paths import FastPath, claim

NAME = "cuDNN's attention for long rows"
LONG_ROW = 4096  # Tokens. In shorter rows, attention is a small part of a layer.
_LENGTHS_PER_DOUBLING = 16  # The padding adds 3 % to a row on average.
_PADDED_MULTIPLE_MIN = 128

Inputs = tuple[torch.Tensor, ...]  # Queries, keys and values, [batch, heads, length, width].
Rows = Callable[..., torch.Tensor]  # It takes the rows' ends, and then the inputs.

claim(FastPath.CUDNN_ATTENTION, __name__)


def obstacle(operation: LongAttention, device: torch.device) -> str | None:
    if operation.softcap is not None or operation.has_sinks:
        return "it takes no soft cap and no sinks"
    if is_newer_in_use():
        return "a newer FlashAttention is as fast, and needs neither padding nor plans"
    return _device_obstacle(operation, device)


def attend(operation: LongAttention, ends: Ends, *inputs: torch.Tensor) -> torch.Tensor:
    query, key, value = (_padded(tensor, padded_length(ends[-1])) for tensor in inputs)
    with _preferred():
        out = functional.scaled_dot_product_attention(
            query, key, value, is_causal=True, scale=operation.scale, enable_gqa=True
        )
    return out.transpose(1, 2)[:, : ends[-1]]


def by_length(inputs: Inputs, ends: Ends, long_row: Rows, short_rows: Rows) -> torch.Tensor:
    """[batch, length, heads, width]. At least one row must be long."""
    runs = list(_runs(ends))
    if len(runs) == 1:  # Splitting and joining would copy the row and its gradients.
        return long_row(ends, *inputs)
    pieces = zip(*(t.split([run[-1] for run in runs], dim=2) for t in inputs), strict=True)
    parts = []
    for piece, run in zip(pieces, runs, strict=True):
        if run[1] >= LONG_ROW:
            parts.append(long_row(run, *piece))
        else:  # Views would keep all rows for the backward pass, beside their padded copies.
            parts.append(short_rows(run, *(tensor.clone() for tensor in piece)))
    return torch.cat(parts, dim=1)


def padded_length(length: int) -> int:
    multiple = max(_PADDED_MULTIPLE_MIN, (1 << length.bit_length() - 1) // _LENGTHS_PER_DOUBLING)
    return length + -length % multiple


def _runs(ends: Ends) -> Iterator[Ends]:
    """The ends within each long row, and within each stretch of short ones."""
    for is_long, run in groupby(lengths(ends), lambda length: length >= LONG_ROW):
        sizes = list(run)
        yield from [(0, size) for size in sizes] if is_long else [(0, *accumulate(sizes))]


def _padded(heads: torch.Tensor, length: int) -> torch.Tensor:
    """A copy, always in the same memory layout, which is a part of the plan. Unlike `pad`, `cat`
    does not copy the gradient."""
    tokens = heads.transpose(1, 2)
    padding = tokens.new_zeros(len(tokens), length - tokens.shape[1], *tokens.shape[2:])
    return torch.cat([tokens, padding], dim=1).contiguous().transpose(1, 2)


def _device_obstacle(operation: LongAttention, device: torch.device) -> str | None:
    if torch.cuda.get_device_capability(device)[0] not in (9, 10):
        return "it is no faster on this GPU"
    query, key, value = (
        _padded(torch.zeros(one.shape, dtype=one.dtype, device=device), LONG_ROW).requires_grad_()
        for one in operation.samples
    )
    with _preferred(), torch.enable_grad():
        call = torch.backends.cuda.SDPAParams(query, key, value, None, 0.0, True, True)
        fits = torch.backends.cuda.can_use_cudnn_attention(call)
    return None if fits else "PyTorch does not give it heads of this width and type"


def _preferred() -> AbstractContextManager[object]:
    """The setting holds for all threads, so the other kernels stay allowed."""
    others = SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH
    return sdpa_kernel([SDPBackend.CUDNN_ATTENTION, *others], set_priority=True)
