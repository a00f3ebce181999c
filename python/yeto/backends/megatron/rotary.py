# SPDX-License-Identifier: Apache-2.0
"""Rotary embeddings for packed rows, from one table per pass. Megatron's own unfused ones read the
rows' ends on the host and compute the table again in every layer."""

from itertools import pairwise
from typing import Any

import torch


def row_ends(packed: Any) -> tuple[int, ...]:
    """Of Megatron's `PackedSeqParams`. Only the first call can wait for the device."""
    if not hasattr(packed, "ends"):
        packed.ends = tuple(packed.cu_seqlens_q.tolist())
    return tuple(packed.ends)


class Rotary:
    """A forward pre-hook for the core attention. `embedding` is Transformers' rotary embedding."""

    def __init__(self, embedding: torch.nn.Module) -> None:
        self._embedding = embedding

    def __call__(self, _: Any, inputs: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        """The first two inputs are query and key, [tokens, heads, width]."""
        packed, query, half = keywords["packed_seq_params"], inputs[0], inputs[0].shape[-1] // 2
        if not hasattr(packed, "rotation"):
            rows = [torch.arange(end - begin) for begin, end in pairwise(row_ends(packed))]
            cos, sin = self._embedding(query, torch.cat(rows)[None].to(query.device))
            sin[..., :half].neg_()
            packed.rotation = cos[0, :, None], sin[0, :, None]
        cos, sin = packed.rotation
        rotated = (torch.addcmul(one * cos, one.roll(half, -1), sin) for one in inputs[:2])
        return (*rotated, *inputs[2:]), keywords
