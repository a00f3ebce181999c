# SPDX-License-Identifier: Apache-2.0
"""Advantage Weighted Matching (Xue and others, 2025, arXiv:2509.25050), in its on-policy form.

The model's own denoising loss stands for an image's negative log-probability. So the policy
gradient is that loss times the image's advantage, and needs no record of how it was sampled.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean, pstdev
from typing import Any

import torch

from yeto.learner.tally import Tally
from yeto.rl.diffusion.data import LEVELS, Rollout
from yeto.tasks.diffusion.encodings import Tensors
from yeto.tasks.diffusion.family import Family
from yeto.tasks.diffusion.objective import DenoisingLoss, MicroBatch

_DEVIATION_MIN = 1e-4


def advantages(rewards: Sequence[float | None]) -> list[float]:
    """By how many standard deviations each reward lies above its group's mean; 0 if it failed."""
    known = [one for one in rewards if one is not None] or [0.0]
    mean, deviation = fmean(known), pstdev(known) + _DEVIATION_MIN
    return [0.0 if one is None else (one - mean) / deviation for one in rewards]


@dataclass(frozen=True, kw_only=True)
class ScoredBatch(MicroBatch):
    rollouts: list[Rollout]  # That of each of its parts. A held-out batch has no samples.


class AwmLoss(DenoisingLoss):
    """A sample's weight is its advantage. Beside the usual tensors it has `reward`, its group's
    mean, and perhaps `reference`, the prediction of the model that the run started from."""

    def __init__(
        self, family: Family, pipe: Any, dtype: torch.dtype, guidance: float, fps: float,
        kl_coef: float,
    ) -> None:  # fmt: skip
        super().__init__(family, pipe, dtype, guidance, fps)
        self._kl_coef = kl_coef
        self.tally = Tally()

    def __call__(self, batch: MicroBatch) -> torch.Tensor:
        assert isinstance(batch, ScoredBatch)
        self._count(batch.rollouts)
        if not batch.samples:
            return torch.tensor(sum(self.example_losses(batch)))
        return super().__call__(batch)

    def example_losses(self, batch: ScoredBatch) -> list[float]:
        """The negative mean reward of each held-out prompt, or NaN if it has none. A failure counts
        as a low reward, or a version would gain from images that the function cannot read."""
        losses = []
        for rollout in batch.rollouts:
            known = [one for one in rollout.rewards if one is not None]
            lowest = min(0.0, *known) if known else math.nan
            losses.append(-fmean(lowest if one is None else one for one in rollout.rewards))
        return losses

    def _count(self, rollouts: list[Rollout]) -> None:
        for rollout in rollouts:
            for name, value in (pair for one in rollout.scores for pair in one.items()):
                self.tally.add(name, value)
            if known := [one for one in rollout.rewards if one is not None]:
                self.tally.add("reward_std", pstdev(known))

    def sum_over(
        self, prediction: torch.Tensor, own: Tensors, weights: torch.Tensor
    ) -> torch.Tensor:
        """The advantages of a group add up to 0, so the reward is subtracted to give the loss a
        meaning: the negative of what is maximized."""
        log_prob = -(prediction - own["target"]).square().flatten(1).mean(1)
        losses = -weights * torch.exp(log_prob - log_prob.detach()) - own["reward"]
        if "reference" in own:
            kl = (prediction - own["reference"]).square().flatten(1).mean(1)
            self.tally.add("kl", kl.detach().sum(), len(kl))
            losses = losses + self._kl_coef * kl
        return losses.sum() / LEVELS
