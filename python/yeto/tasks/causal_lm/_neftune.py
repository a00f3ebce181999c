# SPDX-License-Identifier: Apache-2.0
"""NEFTune (Jain and others, 2023): uniform noise on the token embeddings during training."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from yeto.tasks.causal_lm import _split_rows
from yeto.tasks.causal_lm.batch import Batch


@contextmanager
def embedding_noise(model: Any, alpha: float, batch: Batch) -> Iterator[None]:
    """For a forward pass of `batch` inside. The noise is at most alpha / √(row length × width).
    Passes without gradients, which evaluate or score the reference, get none."""
    if not (alpha and torch.is_grad_enabled()):
        yield
        return

    def add_noise(_module: Any, _inputs: Any, vectors: torch.Tensor) -> torch.Tensor:
        if vectors.shape[:-1] != batch.ids.shape:  # A model looks up a placeholder's embedding.
            return vectors
        sizes = _row_lengths(batch).to(vectors.device) * vectors.shape[-1]
        bound = (alpha * sizes.rsqrt()).to(vectors.dtype)
        return vectors + torch.empty_like(vectors).uniform_(-1, 1) * bound[:, None]

    with model.get_input_embeddings().register_forward_hook(add_noise):
        yield


def _row_lengths(batch: Batch) -> torch.Tensor:
    """float32 [tokens]: for each column of `batch.ids`, the length of its row."""
    if batch.cu_seqlens is None:  # With its padding, as in Transformers.
        return torch.full(batch.ids.shape[1:], float(batch.ids.shape[1]))
    lengths = torch.tensor(batch.cu_seqlens).diff()
    each = lengths.repeat_interleave(lengths).float()
    split = _split_rows.current.get()
    return each[split.own] if split else each
