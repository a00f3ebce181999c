# SPDX-License-Identifier: Apache-2.0
"""NEFTune (Jain and others, 2023): uniform noise on the token embeddings during training."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from yeto.kernels.rows import to_device
from yeto.tasks.causal_lm._own_part import OwnPart


@contextmanager
def embedding_noise(model: Any, alpha: float, part: OwnPart) -> Iterator[None]:
    """For a forward pass of `part` inside. The noise is at most alpha / √(row length × width).
    Passes without gradients, which evaluate or score the reference, get none."""
    if not (alpha and torch.is_grad_enabled()):
        yield
        return

    def add_noise(_module: Any, _inputs: Any, vectors: torch.Tensor) -> torch.Tensor:
        if vectors.shape[:-1] != part.batch.ids.shape:  # A model looks up a placeholder.
            return vectors
        sizes = to_device(_row_lengths(part), vectors.device) * vectors.shape[-1]
        bound = (alpha * sizes.rsqrt()).to(vectors.dtype)
        return vectors + torch.empty_like(vectors).uniform_(-1, 1) * bound[:, None]

    with model.get_input_embeddings().register_forward_hook(add_noise):
        yield


def _row_lengths(part: OwnPart) -> torch.Tensor:
    """float32 [tokens]: for each column of the ids, the length of its row. Padding counts, as in
    Transformers."""
    lengths = torch.tensor(part.layout.ends).diff()
    return lengths.repeat_interleave(lengths).float()[part.tokens]
