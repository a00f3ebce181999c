# SPDX-License-Identifier: Apache-2.0
"""The log-prob of each target, with gradients, for losses that are not a cross-entropy.

The head is applied in chunks, once per distinct position, so full logits never exist.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch

from yeto.tasks.causal_lm import attention
from yeto.tasks.causal_lm._split_rows import OwnPart
from yeto.tasks.causal_lm.batch import Batch
from yeto.tasks.causal_lm.chunked_head import ChunkedHead
from yeto.tasks.causal_lm.loss import TargetLoss

# Ranking a chunk's logits for top-p takes about this many tensors of their size.
_RANKING_COPIES = 4


@dataclass(frozen=True)
class Sampler:
    """How logits become the distribution that is sampled, in the order of the fields."""

    temperature: float = 1.0
    top_k: int = 0
    top_p: float = 1.0


class Targets(NamedTuple):
    """Each has one entry per target."""

    logprobs: torch.Tensor  # float32, after temperature.
    truncated: torch.Tensor  # The same after top-k and top-p too, without gradients.
    hidden: torch.Tensor  # The head's input; the logits if the model is not `selective`.


@dataclass
class Head:
    """An output head, as `ChunkedHead` describes it. `chunk_bytes` bounds its float32 logits. If
    `ranks` split the vocabulary evenly, `layer` and `vocabulary` are this rank's part."""

    layer: torch.Tensor | torch.nn.Module
    vocabulary: int
    chunk_bytes: int
    scale: float = 1.0
    softcap: float | None = None
    ranks: int = 1

    def join(self, columns: torch.Tensor) -> torch.Tensor:
        """The columns of all ranks side by side."""
        return columns

    def targets(
        self, states: torch.Tensor, positions: torch.Tensor, labels: torch.Tensor, sampler: Sampler
    ) -> Targets:
        """`states` are [..., width]. The flat `positions`, which may repeat, predict `labels`."""
        positions, rows = torch.unique(positions, return_inverse=True)
        hidden = inputs = states.flatten(0, -2).index_select(0, positions)
        if isinstance(self.layer, torch.Tensor):
            inputs = hidden.to(self.layer.dtype)
        truncates = sampler.top_k != 0 or sampler.top_p != 1
        mass, lowest = hidden.new_empty(2, len(hidden), dtype=torch.float32)

        def rank_logits(part: slice, logits: torch.Tensor) -> None:
            mass[part], lowest[part] = _kept(self.join(logits), sampler)

        copies = _RANKING_COPIES * self.ranks if truncates else 1
        size = max(1, self.chunk_bytes // (4 * copies * self.vocabulary))
        form = self.scale, self.softcap, sampler.temperature, rank_logits if truncates else None
        owners = labels // self.vocabulary
        chunked = ChunkedHead(self.layer, self.vocabulary, size, *form)
        chosen, normalizers = chunked(inputs, rows, labels - owners * self.vocabulary)
        if self.ranks > 1 and len(labels):
            chosen = self.join(chosen[:, None]).gather(1, owners[:, None])[:, 0]
            normalizers = self.join(normalizers[:, None]).logsumexp(dim=1)
        logprobs = chosen - normalizers.index_select(0, rows)
        truncated = logprobs.detach()
        if truncates:
            # A chosen token counts as kept: the engine sampled it, even if rounding or newer
            # weights put it just outside.
            logit, kept = chosen.detach(), mass[rows]
            truncated = logit - torch.where(logit < lowest[rows], kept.logaddexp(logit), kept)
        return Targets(logprobs, truncated, hidden.index_select(0, rows))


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
        with self._precision(batch), attention.rows(batch.cu_seqlens, batch.ids.shape[1]):
            if self.selective:
                states, part = self._states(batch)
                head = self._active_head()
            else:
                states, part = self._logits(batch), OwnPart(batch)
                head = Head(torch.nn.Identity(), states.shape[-1], self.form.chunk_bytes)
            return head.targets(states, part.batch.positions, part.batch.labels, sampler), part.join

    def _active_head(self) -> Head:
        # This is not `_head`, which stays the trained copy while the adapter is disabled.
        layer, form = self._model.get_output_embeddings(), self.form
        if type(layer) is torch.nn.Linear and layer.bias is None:
            layer = layer.weight.to(self._compute or layer.weight.dtype)
        return Head(layer, len(self._head.weight), form.chunk_bytes, form.scale, form.softcap)


def _kept(logits: torch.Tensor, sampler: Sampler) -> tuple[torch.Tensor, torch.Tensor]:
    """For each position, the log-sum-exp and the lowest of the logits that top-k and top-p keep."""
    ranked = logits.topk(min(sampler.top_k or logits.shape[1], logits.shape[1])).values
    shares = ranked.softmax(dim=1)
    dropped = (shares.cumsum(dim=1).sub_(shares) >= sampler.top_p) & (sampler.top_p < 1)
    mass = ranked.masked_fill_(dropped, -torch.inf).logsumexp(dim=1)
    return mass, ranked.masked_fill_(dropped, torch.inf).amin(dim=1)
