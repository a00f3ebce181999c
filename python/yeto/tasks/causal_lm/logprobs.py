# SPDX-License-Identifier: Apache-2.0
"""The log-prob of each target, with gradients, for losses that are not a cross-entropy."""

from collections.abc import Callable

import numpy as np
import torch

from yeto.decoder.head import Head, Sampler, Targets
from yeto.tasks.causal_lm._own_part import whole
from yeto.tasks.causal_lm.batch import Batch
from yeto.tasks.causal_lm.loss import TargetLoss


class TargetLogprobs(TargetLoss):
    def example_losses(self, batch: Batch) -> np.ndarray:
        """float64 [rows]: the loss by row. Of a split batch, the group's first rank has it all."""
        logprobs = self._run(lambda: self.targets(batch, Sampler()).logprobs)
        weights = 1 if batch.weights is None else batch.weights
        return batch.sums_by_row(-logprobs * weights) * batch.is_counted

    def targets(self, batch: Batch, sampler: Sampler) -> Targets:
        """Call this inside `TrainableModel.run`. Several targets may have the same position. Of a
        split batch, `hidden` has only the targets of this rank."""
        (logprobs, truncated, hidden), join = self.own_targets(batch, sampler)
        return Targets(join(logprobs), join(truncated), hidden)

    def own_targets(
        self, batch: Batch, sampler: Sampler
    ) -> tuple[Targets, Callable[[torch.Tensor], torch.Tensor]]:
        """Those of this rank, with `OwnPart.join`."""
        with self._precision(batch):
            if self.selective:
                states, part = self._states(batch)
                head = self._active_head()
            else:
                states, part = self._logits(batch), whole(batch)
                head = Head(torch.nn.Identity(), states.shape[-1], self.form.chunk_bytes)
            return head.targets(states, part.batch.positions, part.batch.labels, sampler), part.join

    def _active_head(self) -> Head:
        # This is not `_head`, which stays the trained copy while the adapter is disabled.
        layer = self._model.get_output_embeddings()
        if type(layer) is torch.nn.Linear and layer.bias is None:
            layer = layer.weight.to(self._compute or layer.weight.dtype)
        return Head(layer, len(self._head.weight), *self.form)
