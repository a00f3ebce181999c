# SPDX-License-Identifier: Apache-2.0
"""Checks that a group of ranks can split the rows of a model."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch

from yeto.backends.torch._context_parallel import RowGroup, TokenSplit
from yeto.tasks.causal_lm.batch import Batch
from yeto.tasks.causal_lm.packing_check import (
    jittered_embeddings,
    model_tolerance,
    state_difference,
)

_PROBE_TOKENS = 3  # For each rank. Every token is then close to one of another rank.


def problem(
    group: RowGroup, model: Any, decode: Callable[[Batch], torch.Tensor], dtype: torch.dtype
) -> str | None:
    """Why this model's rows cannot be split, or None. `decode` gives the hidden states of this
    rank's tokens, and computes in `dtype`."""
    tokens = _PROBE_TOKENS * group.size
    every = torch.arange(tokens, device=model.get_input_embeddings().weight.device)
    whole = Batch(every[None] + 11, every, every, tokens, (), None, every[None], (0, tokens))
    own = TokenSplit(group, tokens).own
    with torch.no_grad():
        expected = decode(whole)[0, own]
        with jittered_embeddings(model, dtype):
            jittered = decode(whole)[0, own]
        states = decode(replace(whole, group=group))[0], expected, jittered
    difference = state_difference(states, 1, model_tolerance(model, dtype))
    return None if difference is None else str(difference)
