# SPDX-License-Identifier: Apache-2.0
"""Causal attention that never crosses a row, for the block and for Transformers' layers.

On CUDA all rows are one call of a variable-length kernel. Where that does not apply, and for long
rows that cuDNN computes faster, each row is a call of its own.
"""

from dataclasses import replace
from functools import partial
from typing import Any

import torch

from yeto.decoder.layout import Layout
from yeto.kernels import cudnn_attention, flash_attention
from yeto.kernels.attention import Attention, Kernel, LongAttention, row_by_row
from yeto.kernels.operation import compute_dtype
from yeto.kernels.plan import PLAIN, plan_of
from yeto.kernels.rows import Ends, attention_offsets

Heads = tuple[torch.Tensor, ...]  # Queries, keys and values, [batch, heads, length, width].


def attend_rows(
    layer: Any, kernel: Kernel, inputs: Heads, layout: Layout, window: int | None
) -> torch.Tensor:
    """[batch, length, heads, width], with the kernels of the `layer`'s plan. A token sees itself
    and the `window - 1` tokens of its row before it, or all of them."""
    inputs, heads = in_compute_dtype(inputs), inputs[0].shape[1]
    if split := layout.split:
        by_heads = (split.by_heads(one[0].transpose(0, 1), heads) for one in inputs)
        inputs = tuple(one.transpose(0, 1)[None] for one in by_heads)
        if kernel.sinks is not None:
            kernel = replace(kernel, sinks=split.of_own_heads(kernel.sinks))
    causal = _compiled if torch.compiler.is_compiling() else _planned
    out = causal(layer, kernel, with_whole_keys(inputs, layout), layout, window)
    return split.by_tokens(out[0], heads)[None].contiguous() if split else out


def in_compute_dtype(inputs: Heads) -> Heads:
    return tuple(one.to(compute_dtype(one)) for one in inputs)


def with_whole_keys(inputs: Heads, layout: Layout) -> Heads:
    """With shared prefixes, the queries stay those of the kept tokens."""
    if layout.shared is None:
        return inputs
    return inputs[0], layout.shared.spread(inputs[1]), layout.shared.spread(inputs[2])


def _planned(
    layer: Any, kernel: Kernel, inputs: Heads, layout: Layout, window: int | None
) -> torch.Tensor:
    kernels = PLAIN if kernel.dropout else plan_of(layer)
    operation = Attention.of(kernel, inputs, window)
    long = LongAttention(**vars(operation))
    fused = kernels.kernel(operation)
    for_long = kernels.kernel(long) if window is None else None
    sinks = () if kernel.sinks is None else (kernel.sinks,)
    has_long_row = layout.offsets.longest_keys >= cudnn_attention.LONG_ROW
    if fused and (layout.shared or not (for_long and has_long_row)):
        return fused(operation, layout.offsets, *inputs, *sinks)

    def short_rows(ends: Ends, *heads: torch.Tensor) -> torch.Tensor:
        if not fused:
            return row_by_row(kernel, heads, ends, window)
        offsets = attention_offsets(ends, ends, len(heads[0]), heads[0].device)
        return fused(operation, offsets, *heads, *sinks)

    if shared := layout.shared:
        inputs = (shared.spread(inputs[0]), *inputs[1:])
    if for_long and has_long_row:
        out = cudnn_attention.by_length(inputs, layout.ends, partial(for_long, long), short_rows)
    else:
        out = short_rows(layout.ends, *inputs)
    return shared.select(out) if shared else out


def _compiled(
    layer: Any, kernel: Kernel, inputs: Heads, layout: Layout, window: int | None
) -> torch.Tensor:
    """It reads only the layout's tensors, since each tuple of row ends would need a graph."""
    if layer.compiles_flash_attention:
        sinks = () if kernel.sinks is None else (kernel.sinks,)
        return flash_attention.in_offsets((*inputs, *sinks), layout.offsets, kernel.scale, window)
    query, key, value = inputs
    keys = torch.arange(key.shape[2], device=key.device)
    queries = layout.shared.kept if layout.shared else keys
    row_starts = (layout.offsets.keys * (layout.offsets.keys <= queries[:, None])).amax(dim=1)
    seen = (keys >= row_starts[:, None]) & (keys <= queries[:, None])
    if window is not None:
        seen &= keys > queries[:, None] - window
    return kernel(query, key, value, seen[None, None], False).transpose(1, 2).contiguous()
