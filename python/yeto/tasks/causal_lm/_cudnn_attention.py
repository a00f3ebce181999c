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

from yeto.learner.fast_paths import FastPath, is_on
from yeto.tasks.causal_lm.rows import Ends, lengths

NAME = "cuDNN's attention for long rows"
LONG_ROW = 4096  # Tokens. In shorter rows, attention is a small part of a layer.
_LENGTHS_PER_DOUBLING = 16  # The padding adds 3 % to a row on average.
_PADDED_MULTIPLE_MIN = 128

Inputs = tuple[torch.Tensor, ...]  # Queries, keys and values, [batch, heads, length, width].


def fits(inputs: Inputs) -> bool:
    """Whether cuDNN is the faster kernel on this GPU, and PyTorch lets it take these inputs."""
    if not (is_on(FastPath.CUDNN_ATTENTION) and _is_faster(inputs[0].device)):
        return False
    query, key, value = inputs
    with _preferred():
        call = torch.backends.cuda.SDPAParams(query, key, value, None, 0.0, True, True)
        return torch.backends.cuda.can_use_cudnn_attention(call)


def attend(
    inputs: Inputs,
    ends: Ends,
    scale: float,
    short_rows: Callable[[Inputs, Ends], torch.Tensor],
    long_row: int,
) -> torch.Tensor:
    """[batch, length, heads, width]. At least one row has `long_row` tokens or more, and the others
    are left to `short_rows`."""
    runs = list(_runs(ends, long_row))
    if len(runs) == 1:  # Splitting and joining would copy the row and its gradients.
        return _long_row(inputs, scale)
    pieces = zip(*(t.split([run[-1] for run in runs], dim=2) for t in inputs), strict=True)
    parts = []
    for piece, run in zip(pieces, runs, strict=True):
        if run[1] >= long_row:
            parts.append(_long_row(piece, scale))
        else:  # Views would keep all rows for the backward pass, beside their padded copies.
            parts.append(short_rows(tuple(tensor.clone() for tensor in piece), run))
    return torch.cat(parts, dim=1)


def padded_length(length: int) -> int:
    multiple = max(_PADDED_MULTIPLE_MIN, (1 << length.bit_length() - 1) // _LENGTHS_PER_DOUBLING)
    return length + -length % multiple


def _runs(ends: Ends, long_row: int) -> Iterator[Ends]:
    """The ends within each long row, and within each stretch of short ones."""
    for is_long, run in groupby(lengths(ends), lambda length: length >= long_row):
        sizes = list(run)
        yield from [(0, size) for size in sizes] if is_long else [(0, *accumulate(sizes))]


def _long_row(inputs: Inputs, scale: float) -> torch.Tensor:
    length = inputs[0].shape[2]
    query, key, value = (_padded(tensor, padded_length(length)) for tensor in inputs)
    with _preferred():
        out = functional.scaled_dot_product_attention(
            query, key, value, is_causal=True, scale=scale, enable_gqa=True
        )
    return out.transpose(1, 2)[:, :length]


def _padded(heads: torch.Tensor, length: int) -> torch.Tensor:
    """A copy, always in the same memory layout, which is a part of the plan. Unlike `pad`, `cat`
    does not copy the gradient."""
    tokens = heads.transpose(1, 2)
    padding = tokens.new_zeros(len(tokens), length - tokens.shape[1], *tokens.shape[2:])
    return torch.cat([tokens, padding], dim=1).contiguous().transpose(1, 2)


def _is_faster(device: torch.device) -> bool:
    return device.type == "cuda" and torch.cuda.get_device_capability(device)[0] in (9, 10)


def _preferred() -> AbstractContextManager[object]:
    """The setting holds for all threads, so the other kernels stay allowed."""
    others = SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH
    return sdpa_kernel([SDPBackend.CUDNN_ATTENTION, *others], set_priority=True)
