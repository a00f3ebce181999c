# SPDX-License-Identifier: Apache-2.0
"""The loss of a micro-batch from its log-probs. Every backend uses it, so all train the same."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from yeto.learner.heartbeat import report_progress
from yeto.rl.algorithms import AlgorithmSpec
from yeto.rl.algorithms.loss import TokenLoss, Tokens, value_loss
from yeto.rl.trainers.port import Scores, TrainingSample


def split_scores(
    samples: Sequence[TrainingSample],
    logprobs: torch.Tensor,
    truncated: torch.Tensor | None = None,
    values: torch.Tensor | None = None,
) -> list[Scores]:
    """The scores of each sample. The tensors have the generated tokens of all, in their order."""
    truncated = logprobs if truncated is None else truncated
    values = torch.zeros_like(logprobs) if values is None else values
    host = torch.stack([logprobs, truncated, values]).detach().cpu().double().numpy()
    report_progress()  # Every backend comes here with each micro-batch, also when it only scores.
    ends = np.cumsum([len(one.advantages) for one in samples])
    return [Scores(*part) for part in np.split(host, ends, axis=1)[:-1]]


class BatchLoss:
    def __init__(self, spec: AlgorithmSpec) -> None:
        self._spec = spec
        self._token_loss = TokenLoss(spec)

    def __call__(
        self,
        samples: Sequence[TrainingSample],
        logprobs: torch.Tensor,
        truncated: torch.Tensor | None = None,
        values: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """The weighted sum of the tokens' losses. The arguments are those of `split_scores`."""
        if not samples:
            return 0 * logprobs.sum()
        lengths = [len(one.advantages) for one in samples]

        def joined(arrays: Sequence[Any]) -> torch.Tensor:
            return torch.from_numpy(np.concatenate(arrays, axis=-1)).to(logprobs)

        current = split_scores(samples, logprobs, truncated, values)
        old, old_truncated, old_values = joined(
            [one.old or now for one, now in zip(samples, current, strict=True)]
        )
        rollout = joined([one.sample.logprobs[one.sample.loss_mask] for one in samples])
        tokens = Tokens(
            logprobs,
            old,
            rollout + (old - old_truncated),
            joined([one.reference for one in samples]) if self._spec.kl_coef else None,
            joined([one.advantages for one in samples]),
            torch.repeat_interleave(torch.tensor(lengths)).to(logprobs.device),
            self._spec,
            joined([np.broadcast_to(one.is_stale, len(one.advantages)) for one in samples]).bool(),
            joined([np.repeat([one.clip_margin for one in samples], lengths)]),
        )
        loss = self._token_loss(tokens)
        if values is not None:
            returns = joined([one.returns for one in samples])
            loss = loss + value_loss(self._spec, values, old_values, returns)
        return loss.dot(joined([np.repeat([one.weight for one in samples], lengths)]))
