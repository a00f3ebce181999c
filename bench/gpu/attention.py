# SPDX-License-Identifier: Apache-2.0
"""Gives the rivals the FlashAttention-2 kernel inside PyTorch, which Yeto uses too. Otherwise they
would need the package flash-attn, or would fall back to slower attention."""

from __future__ import annotations

import inspect
from typing import Any

import torch
from torch import Tensor


def varlen_attn(
    query: Tensor, key: Tensor, value: Tensor, *bounds: Any, scale: float | None = None,
    window_size: tuple[int, int] = (-1, -1), enable_gqa: bool = False,
) -> Tensor:  # fmt: skip
    """PyTorch 2.12's function of this name. Tensors are [tokens, heads, width]; `bounds` are the
    cumulative lengths of queries and keys, and then the longest of each."""
    left, right = window_size
    window = {"window_size_left": left, "window_size_right": right} if left >= 0 else {}
    flash = torch.ops.aten._flash_attention_forward
    return flash(query, key, value, *bounds, 0.0, right == 0, False, scale=scale, **window)[0]


def allow_grouped_heads() -> None:
    """Before PyTorch 2.12 `varlen_attn` lacks `enable_gqa`, although its kernel has grouped heads.
    Unsloth then computes packed rows one by one. Call this before Unsloth is imported."""
    from torch.nn.attention import varlen

    if "enable_gqa" not in inspect.signature(varlen.varlen_attn).parameters:
        varlen.varlen_attn = varlen_attn


def for_transformers(_module: Any, *tensors: Tensor, **options: Any) -> tuple[Tensor, None]:
    """For `AttentionInterface`. Queries, keys and values are [rows, heads, tokens, width]. Rows are
    packed, or padded on the right, so the mask that follows them is not needed."""
    rows, _, tokens, _ = tensors[0].shape
    ends, longest = options.get("cu_seq_lens_q"), options.get("max_length_q")
    if ends is None:
        ends = torch.arange(0, rows * tokens + 1, tokens, dtype=torch.int32, device="cuda")
        longest = tokens
    query, key, value = (
        one.to(torch.bfloat16).transpose(1, 2).flatten(0, 1) for one in tensors[:3]
    )
    bounds = ends, ends, longest, longest
    out = varlen_attn(query, key, value, *bounds, scale=options["scaling"], window_size=(-1, 0))
    return out.unflatten(0, (rows, tokens)), None
