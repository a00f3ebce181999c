# SPDX-License-Identifier: Apache-2.0
"""Summed cross-entropy of a micro-batch. Logits exist only at the targets, one chunk at a time."""

from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import mlx.core as mx
import numpy as np

from yeto.backends.mlx.model import Model
from yeto.backends.mlx.packed import Spans, hidden_states
from yeto.learner.batches import sums_by_row


class Batch:
    """All rows of some sequences of the plan, one after another and without padding."""

    def __init__(self, sequences: Sequence[Any]) -> None:
        ids = np.concatenate([one.ids for one in sequences]).astype(np.int32)
        weights = np.concatenate([one.weights for one in sequences]).astype(np.float32)
        inner = np.concatenate([one.position_ids for one in sequences]) > 0
        targets = np.flatnonzero((weights > 0) & inner).astype(np.int32)
        self.ids, self.positions = mx.array(ids), mx.array(targets - 1)
        self.labels, self.weights = mx.array(ids[targets]), mx.array(weights[targets])
        lengths = [int(n) for one in sequences for n in np.diff(one.cu_seqlens)]
        self.spans, self.ends = Spans(lengths), [0, *accumulate(lengths)]
        self.targets = len(targets)


class Loss:
    """A batch must have a target. Results are lazy MLX arrays."""

    def __init__(self, model: Model, chunk_bytes: int) -> None:
        self._model = model
        self._rows = max(1, chunk_bytes // (4 * model.config.vocab_size))

    def example_losses(self, batch: Batch) -> np.ndarray:
        """float64 [rows], with the values that the adapter is bound to."""
        each = [np.array(self._losses([hidden], *rest)) for hidden, *rest in self._chunks(batch)]
        return sums_by_row(np.concatenate(each), np.array(batch.positions), batch.ends)

    def value_and_gradient(self, vector: Any, batch: Batch, draw: str) -> tuple[Any, Any]:
        """With the adapter's values in `vector`. `draw` is as in `Adapter.bind`."""
        (_, total), gradient = mx.value_and_grad(self._surrogate)(vector, batch, draw)
        return total, gradient

    def _surrogate(self, vector: Any, batch: Batch, draw: str) -> tuple[Any, Any]:
        """A number that has the gradient of the loss, and the loss. Each chunk is differentiated
        before the next one begins, so no logits are kept for the backward pass."""
        self._model.adapter.bind(vector, draw)
        head = self._model.adapter.layers.get("lm_head")
        factors = [head.a, head.b] if head else []
        surrogate = total = mx.zeros(())
        gradients = [total]
        for hidden, labels, weights in self._chunks(batch):
            inputs = [hidden, *factors]
            detached = mx.depends([mx.stop_gradient(one) for one in inputs], [total, *gradients])
            loss, gradients = mx.value_and_grad(self._chunk_loss)(detached, labels, weights)
            total = total + loss
            for one, gradient in zip(inputs, gradients, strict=True):
                surrogate = surrogate + (one * mx.stop_gradient(gradient)).sum()
            if head and head.seed is not None:
                head.seed += 1  # another dropout mask for the next chunk
        return surrogate, total

    def _chunks(self, batch: Batch) -> list[tuple[Any, Any, Any]]:
        hidden = hidden_states(self._model, batch.ids, batch.spans)[batch.positions]
        cuts = list(range(self._rows, batch.targets, self._rows))
        whole = hidden, batch.labels, batch.weights
        return list(zip(*(mx.split(one, cuts) if cuts else [one] for one in whole), strict=True))

    def _chunk_loss(self, inputs: list[Any], labels: Any, weights: Any) -> Any:
        return self._losses(inputs, labels, weights).sum()

    def _losses(self, inputs: list[Any], labels: Any, weights: Any) -> Any:
        """`inputs` are the hidden states, and the factors of the head's adapter if it trains."""
        head, (hidden, *factors) = self._model.network.lm_head, inputs
        if factors:
            head.a, head.b = factors
        logits = head(hidden).astype(mx.float32)
        chosen = mx.take_along_axis(logits, labels[:, None], axis=1).squeeze(1)
        return (mx.logsumexp(logits, axis=1) - chosen) * weights
