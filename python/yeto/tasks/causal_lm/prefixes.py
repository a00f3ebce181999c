# SPDX-License-Identifier: Apache-2.0
"""Finds the first tokens, such as a prompt, that packed rows share and so compute once."""

from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np
import torch

from yeto.decoder.shared_prefixes import SharedPrefixes
from yeto.learner.fast_paths import FastPath, claim
from yeto.learner.log import log
from yeto.tasks.causal_lm._own_part import OwnPart, own_part
from yeto.tasks.causal_lm.batch import Batch
from yeto.tasks.causal_lm.packing_check import (
    evaluating,
    jittered_embeddings,
    model_tolerance,
    state_difference,
    watched_embeddings,
)

# Below this share of repeated tokens, the copies around attention cost more than is saved.
_REPEATED_MIN = 0.03
# The last row shares two tokens with the second. The first is its reference and shares nothing.
_PROBE = ((11, 12, 15, 16), (11, 12, 13, 14), (11, 12, 15, 16))
_PROBE_SHARED = 2

claim(FastPath.SHARED_PREFIXES, __name__)


def common_length(first: np.ndarray, second: np.ndarray) -> int:
    """The number of tokens that both begin with."""
    size = min(len(first), len(second))
    return int(np.append(first[:size] != second[:size], True).argmax())


def find(batch: Batch) -> SharedPrefixes | None:
    """On the host. None if the batch is not packed or repeats too little."""
    if batch.cu_seqlens is None or len(batch.cu_seqlens) <= 2:
        return None
    ids = batch.on_host.ids[0].numpy().copy()
    numbers: dict[str, int] = {}
    for image, tokens in batch.images:  # Different images have the same ids.
        ids[tokens] = -1 - numbers.setdefault(image.key, len(numbers))
    source, kept, ends = np.empty(len(ids), np.int64), [], [0]
    branches: dict[tuple[int, int], slice] = {}  # (the kept token before, a token) -> its row
    for begin, end in pairwise(batch.cu_seqlens):
        length, last = 0, -1
        # Each row keeps a token, so that no kernel sees a row without queries.
        while begin + length < end - 1:
            other = branches.setdefault((last, ids[begin + length]), slice(begin, end))
            if other.start == begin:
                break
            length = common_length(ids[other], ids[begin : end - 1])
            source[begin : begin + length] = source[other][:length]
            last = int(source[begin + length - 1])
        kept.append(np.arange(begin + length, end))
        ends.append(ends[-1] + len(kept[-1]))
        source[kept[-1]] = np.arange(*ends[-2:])
    if ends[-1] >= (1 - _REPEATED_MIN) * len(ids):
        return None
    places = torch.from_numpy(np.concatenate(kept))
    return SharedPrefixes(places, torch.from_numpy(source), tuple(ends))


def gives_same_states(
    model: Any, decode: Callable[[OwnPart], torch.Tensor], dtype: torch.dtype
) -> bool:
    """Whether a row with a shared prefix has the hidden states that it has alone. `decode` gives
    those of a part, and computes in `dtype`. In half precision values are too coarse, so the row
    must also have a gradient of zero to the tokens that lie between its prefix and its rest.

    The model must have passed `PackingCheck` with packed rows. That rules out a dependence on the
    whole sequence, so one pass can hold both the shared row and its reference."""
    rows = torch.tensor(_PROBE, device=model.get_input_embeddings().weight.device)
    ids, length = rows.view(1, -1), rows.shape[1]
    every, ends = torch.arange(rows.numel()).to(ids), tuple(range(0, rows.numel() + 1, length))
    batch = Batch(ids, every, ids[0], len(every), (), None, every[None] % length, ends)
    # The search sees other tokens in the first row, and so leaves that row whole.
    part = own_part(batch, find(replace(batch, ids=ids * (every >= length))))
    exact = dtype == torch.float32
    with evaluating(model), torch.no_grad(), jittered_embeddings(model, dtype):
        jittered = decode(part)[0, :length]
    with evaluating(model), watched_embeddings(model) as embedded:
        with torch.set_grad_enabled(not exact):
            alone, _, sharing = decode(part)[0, part.batch.positions].split(length)
        if not exact:
            (gradient,) = torch.autograd.grad(sharing, embedded[0], alone.detach().flip(1))
            if gradient[:, length + _PROBE_SHARED : 2 * length].any():
                return False
    tolerance = model_tolerance(model, dtype)
    if problem := state_difference((sharing, alone, jittered), _PROBE_SHARED, tolerance):
        log.warning(f"shared prefixes are not used: {problem}")
    return problem is None
