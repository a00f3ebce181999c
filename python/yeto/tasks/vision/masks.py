# SPDX-License-Identifier: Apache-2.0
"""Gemma's attention, in which the tokens of an image also see its later tokens.

Causal attention runs first, with its fast kernels. Only the images' tokens are computed again.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from yeto.kernels.attention import Kernel


class Span(NamedTuple):
    """An image of `length` tokens. The others are flat positions: where its `row` and its keys
    begin, and where its queries do, which is earlier if prefixes are shared."""

    row: int
    key: int
    length: int
    query: int


def bidirectional_layers(config: Any) -> tuple[str, ...]:
    """The `layer_types` in which a whole model attends in both directions within an image."""
    if config.model_type == "gemma3":
        return ("full_attention", "sliding_attention")
    wanted = getattr(config.get_text_config(), "use_bidirectional_attention", None)
    return ("sliding_attention",) if wanted == "vision" else ()


def attend_within_images(
    kernel: Kernel,
    inputs: Sequence[torch.Tensor],
    causal: torch.Tensor,
    spans: Sequence[Span],
    window: int | None,
) -> torch.Tensor:
    """Corrects `causal`, [batch, length, heads, width], which is the causal attention of the
    queries, keys and values in `inputs`. A window limits only how far a token looks back."""
    device = causal.device
    asking, seen = [], []
    for span in spans:
        first = span.row if window is None else max(span.row, span.key - window + 1)
        asking.append(torch.arange(span.query, span.query + span.length, device=device))
        seen.append(torch.arange(first, span.key + span.length, device=device))
    parts = []
    for query, key, value in zip(*map(_gather, inputs, (asking, seen, seen)), strict=True):
        queries, keys, mask = query.shape[2], key.shape[2], None
        if window is not None and keys > window:
            mask = query.new_ones(queries, keys, dtype=torch.bool).triu(keys - queries - window + 1)
        parts.append(kernel(query, key, value, mask, False)[0].transpose(0, 1))
    return causal.flatten(0, 1).index_copy(0, torch.cat(asking), torch.cat(parts)).view_as(causal)


def _gather(heads: torch.Tensor, groups: list[torch.Tensor]) -> Sequence[torch.Tensor]:
    """[1, heads, positions, width] for each group of flat positions. They are selected together,
    because the gradient of each selection is as large as the whole."""
    chosen = heads.transpose(1, 2).flatten(0, 1).index_select(0, torch.cat(groups))
    return tuple(chosen[None].transpose(1, 2).split([len(group) for group in groups], dim=2))
