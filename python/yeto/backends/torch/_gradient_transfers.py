# SPDX-License-Identifier: Apache-2.0
"""Gradient exchange for replicated tensors: one reduction and one copy each way for a push."""

import numpy as np
import torch

from yeto.backends.torch._pinned import pinned_bytes
from yeto.backends.torch.model import TrainableModel
from yeto.backends.torch.optimizer import Gradients, GradientSum, Optimizer
from yeto.learner.ranks import Ranks

# Values in one copy. Their bf16 form is the only device memory that a transfer needs.
_PIECE = 1 << 26
# For the weights in use, the arriving weights and the gradient.
_BUFFERS = 3


class GradientTransfers:
    """Implements `yeto.learner.trainer._GradientTransfers`."""

    def __init__(self, model: TrainableModel, optimizer: Optimizer, ranks: Ranks) -> None:
        gradients, total = optimizer._gradients, optimizer.inner
        assert isinstance(gradients, Gradients) and isinstance(total, GradientSum)
        self._gradients = gradients
        self._sum = total._keep_per_rank(gradients)
        self._model = model
        self._ranks = ranks

    def pinned_buffers(self) -> list[np.ndarray]:
        sizes = [len(self._sum) * torch.bfloat16.itemsize] * _BUFFERS
        return [buffer.numpy() for buffer in pinned_bytes(sizes, self._model.device)]

    def take_sum(self, size: int, out: np.ndarray | None) -> None:
        if size:
            self._ranks.sum_(self._sum)
        if out is not None:
            host = torch.from_numpy(out).view(self._dtype(size))
            for target, source in zip(host.split(_PIECE), self._sum.split(_PIECE), strict=True):
                target.copy_(source.to(host.dtype))
        self._sum.zero_()

    @torch.no_grad()
    def load_weights(self, size: int, values: np.ndarray | None) -> None:
        dtype = self._dtype(size)
        flat = self._gradients._buffer[:-1]  # It is unused between two micro-batches.
        for index, piece in enumerate(flat.split(_PIECE)):
            arrived = piece if dtype == piece.dtype else torch.empty_like(piece, dtype=dtype)
            if values is not None:
                arrived.copy_(torch.from_numpy(values).view(dtype).split(_PIECE)[index])
            self._ranks.copy_(arrived.view(torch.uint8))  # Not every backend knows bf16.
            piece.copy_(arrived)
        torch._foreach_copy_(self._model.tensors, self._gradients._views)

    def _dtype(self, size: int) -> torch.dtype:
        return torch.float32 if size == self._sum.nbytes else torch.bfloat16
