# SPDX-License-Identifier: Apache-2.0
"""Gives each row of a pass the rotary frequencies that it has alone.

Beyond the original context, LongRoPE and dynamic scaling choose them by the highest position of the
pass, which may belong to another row, or to another rank's part of a row.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch.utils._pytree import tree_map

from yeto.tasks.causal_lm.batch import Batch


def fixed_length(decoder: Any) -> float:
    """Up to this length, all rows have the same frequencies."""
    kinds = str(getattr(getattr(decoder, "rotary_emb", None), "rope_type", ""))
    if "dynamic" not in kinds and "longrope" not in kinds:
        return math.inf
    config, rope = decoder.config, decoder.config.rope_parameters
    every = [rope, *(one for one in rope.values() if isinstance(one, dict))]  # By kind of layer.
    originals = (one.get("original_max_position_embeddings") or math.inf for one in every)
    return float(min(config.max_position_embeddings, *originals))


@contextmanager
def by_row(decoder: Any, batch: Batch, own: slice = slice(None)) -> Iterator[None]:
    """For a forward pass of the tokens `own` of the batch."""
    fixed = fixed_length(decoder)
    if max(batch.row_lengths) <= fixed:
        yield
        return
    lengths, places = torch.tensor(batch.row_lengths, device=batch.ids.device), batch.position_ids
    if places is None:
        lengths = lengths[:, None]
        places = torch.arange(batch.ids.shape[1]).to(lengths).minimum(lengths - 1)
    else:
        lengths = lengths.repeat_interleave(lengths)[None]

    def mix(rotary: Any, args: Any, kwargs: dict[str, Any], _output: Any) -> Any:
        def angles(rows: torch.Tensor) -> Any:
            if "position_ids" in kwargs:
                return rotary.forward(*args, **kwargs | {"position_ids": places * rows})
            return rotary.forward(args[0], places * rows, *args[2:], **kwargs)

        angles(lengths == 0)  # Dynamic scaling remembers the longest row until it sees a short one.
        out = angles(lengths <= fixed)
        for length in sorted({one for one in batch.row_lengths if one > fixed}):
            rows = lengths == length
            out = tree_map(partial(torch.where, rows[..., None]), angles(rows), out)
        return tree_map(lambda values: values[:, own].clone(), out)

    with decoder.rotary_emb.register_forward_hook(mix, with_kwargs=True):
        yield
