# SPDX-License-Identifier: Apache-2.0
"""The losses, summed over a micro-batch's pairs or examples, with TRL's names and conventions.

DPO is from Rafailov and others (2023), IPO from Azar and others (2023), KTO from Ethayarajh and
others (2024), SimPO from Meng and others (2024), and ORPO from Hong and others (2024).
A log-ratio is log π − log π_ref, summed in float32 over an answer's tokens.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch.nn.functional import logsigmoid

from yeto.backends.torch.model import TrainableModel
from yeto.decoder.head import Sampler
from yeto.kernels.rows import to_device
from yeto.learner.options import Options
from yeto.learner.tally import Tally
from yeto.tasks.causal_lm.batch import Batch
from yeto.tasks.causal_lm.logprobs import TargetLogprobs
from yeto.tasks.preference.check import loss_weights, needs_reference

_SIMPO_GAMMA = 0.5
_MEAN_LOGP_MAX = -1e-7  # The odds of a certain answer would be infinite.


@dataclass(frozen=True)
class AnswerBatch:
    """A micro-batch. The lists have an entry for each answer; a pair's chosen one comes first."""

    inputs: Batch
    lengths: list[int]  # In targets.
    reference: list[float]  # Summed log-probs.
    rejected: list[bool]
    weight_sum: float  # Pairs or examples.
    # bool [targets], if the prompts of chosen answers are targets too.
    is_prompt: torch.Tensor | None = None

    @property
    def targets(self) -> int:
        return self.inputs.targets

    @property
    def padded_tokens(self) -> int:
        return self.inputs.padded_tokens

    def to(self, device: torch.device) -> "AnswerBatch":
        is_prompt = None if self.is_prompt is None else to_device(self.is_prompt, device)
        return replace(self, inputs=self.inputs.to(device), is_prompt=is_prompt)

    def without_targets(self) -> "AnswerBatch":
        return AnswerBatch(self.inputs.without_targets(), [], [], [], 0.0)


class PreferenceLoss(ABC):
    # If ORPO trains prompts: the mean number of targets in the step's chosen rows.
    chosen_row_length: float | None = None

    def __init__(self, model: TrainableModel, options: Options) -> None:
        self.logprobs = TargetLogprobs(model.model, options.loss_chunk, model.compute, model.run)
        self.tally = Tally(differences={"margin": ("chosen_reward", "rejected_reward")})
        self._model, self._options, self._scale = model, options, 1.0

    def scale_gradients(self, factor: float) -> None:
        self._scale = factor

    def __call__(self, batch: AnswerBatch) -> torch.Tensor:
        losses, of_prompts = self._terms(batch)
        loss = losses.sum() + (0.0 if of_prompts is None else of_prompts.sum())
        return loss.detach() * batch.inputs.is_counted + self._scale * (loss - loss.detach())

    def example_losses(self, batch: AnswerBatch) -> np.ndarray:
        """[pairs or examples]. Of a split batch, the group's first rank has it all."""
        losses, of_prompts = self._terms(batch)
        totals = losses.cpu().numpy()
        if of_prompts is not None:
            totals = totals + batch.inputs.sums_by_row(of_prompts)[::2]
        return totals * batch.inputs.is_counted

    def _terms(self, batch: AnswerBatch) -> tuple[torch.Tensor, torch.Tensor | None]:
        """The loss of each pair or example, and what each target adds if prompts are trained."""
        each, of_prompts = self._of_targets(batch.inputs), None
        if batch.is_prompt is not None:
            assert self.chosen_row_length
            weight = dict(loss_weights(self._options))["orpo"] / self.chosen_row_length
            of_prompts = -weight * each * batch.is_prompt
            each = each[~batch.is_prompt]
        logps = _sums(each, batch.lengths)
        if needs_reference(self._options):
            ratios = logps - _like(logps, batch.reference)
        else:  # The mean log-prob takes their place in the metrics.
            ratios = logps / _like(logps, batch.lengths)
        losses, leads = self._losses(batch, logps, ratios)
        if not batch.inputs.is_counted:
            return losses, of_prompts
        with torch.no_grad():
            # A tie counts half, so that a run starts at 0.5.
            self.tally.add("accuracy", (leads.sign() + 1).sum() / 2, len(leads))
            rejected, beta = _like(logps, batch.rejected), self._options.beta
            for name, mask in ("chosen", 1 - rejected), ("rejected", rejected):
                self.tally.add(f"{name}_reward", beta * (ratios * mask).sum(), mask.sum())
                self.tally.add(f"{name}_logp", (logps * mask).sum(), mask.sum())
        return losses, of_prompts

    def sums(self, inputs: Batch, lengths: list[int]) -> torch.Tensor:
        """The log-prob of each answer, float32, under the weights that are in the model."""
        return _sums(self._of_targets(inputs), lengths)

    def _of_targets(self, inputs: Batch) -> torch.Tensor:
        return self._model.run(lambda: self.logprobs.targets(inputs, Sampler()).logprobs)

    @abstractmethod
    def _losses(
        self, batch: AnswerBatch, logps: torch.Tensor, ratios: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """For each pair or example its loss, and a value that is positive if it is ranked right."""


def _like(tensor: torch.Tensor, values: Sequence[float]) -> torch.Tensor:
    return to_device(torch.tensor(values, dtype=tensor.dtype), tensor.device)


def _sums(logprobs: torch.Tensor, lengths: list[int]) -> torch.Tensor:
    return torch.stack([one.sum() for one in logprobs.split(lengths)]) if lengths else logprobs


class DpoLoss(PreferenceLoss):
    chosen_length = 1.0  # The mean of the whole step, which makes `sft` a mean over its tokens.

    def _losses(
        self, batch: AnswerBatch, logps: torch.Tensor, ratios: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor]:
        beta, means = self._options.beta, ratios / _like(ratios, batch.lengths)
        lead, mean_lead = ratios[::2] - ratios[1::2], means[::2] - means[1::2]
        own_means = logps / _like(logps, batch.lengths)
        own_lead, gamma = own_means[::2] - own_means[1::2], self._options.simpo_gamma
        terms = {
            "sigmoid": -logsigmoid(beta * lead),
            "sigmoid_norm": -logsigmoid(beta * mean_lead),
            "ipo": (mean_lead - 1 / (2 * beta)).square(),
            "sft": -logps[::2] / self.chosen_length,
            "simpo": -logsigmoid(beta * own_lead - (_SIMPO_GAMMA if gamma is None else gamma)),
            "orpo": self._orpo(logps, own_means),
        }
        weighted = [weight * terms[name] for name, weight in loss_weights(self._options)]
        return torch.stack(weighted).sum(0), lead

    def _orpo(self, logps: torch.Tensor, means: torch.Tensor) -> torch.Tensor:
        log_odds = means - (-means.clamp(max=_MEAN_LOGP_MAX).expm1()).log()
        chosen = logps[::2] / self.chosen_row_length if self.chosen_row_length else means[::2]
        return -chosen - self._options.beta * logsigmoid(log_odds[::2] - log_odds[1::2])


class KtoLoss(PreferenceLoss):
    kl = 0.0  # The estimate of the whole step.

    def _losses(
        self, batch: AnswerBatch, logps: torch.Tensor, ratios: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor]:
        options, bad = self._options, _like(ratios, batch.rejected).bool()
        lead = torch.where(bad, self.kl - ratios, ratios - self.kl)
        weights = torch.where(bad, options.undesirable_weight, options.desirable_weight)
        if batch.inputs.is_counted:
            self.tally.add("kl", self.kl * len(lead), len(lead))
        return weights * torch.sigmoid(-options.beta * lead), lead
