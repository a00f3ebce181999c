# SPDX-License-Identifier: Apache-2.0
"""The loss of each generated token, in PyTorch."""

from dataclasses import dataclass, replace

import torch

from yeto.backends.torch.cuda import OutOfMemoryErrors
from yeto.errors import YetoError
from yeto.rl.algorithms.advantages import LOG_RATIO_MAX, kl_estimate
from yeto.rl.algorithms.spec import AlgorithmSpec, load_loss_function
from yeto.rl.user.user_code import describe_error

_ENTROPY_LOG_RATIO_MAX = 1.0  # Keeps one token from dominating a step.
# Smaller differences to the engine's log-probs are float32 rounding. They depend on how the engine
# batched its requests, and must not make two runs with the same samples differ.
_ROUNDING = 1e-3


@dataclass(frozen=True)
class Tokens:
    """What a loss function gets: the generated tokens of some whole samples, one after another.
    Every tensor has the shape [tokens], and only `logprobs` has a gradient."""

    logprobs: torch.Tensor  # log π
    old_logprobs: torch.Tensor  # log π before the round's first step
    rollout_logprobs: torch.Tensor  # The engine's, without the effect of top-k and top-p.
    reference_logprobs: torch.Tensor | None  # The starting policy's, if kl_coef is not 0.
    advantages: torch.Tensor
    sample: torch.Tensor  # The number of each token's sample, from 0.
    spec: AlgorithmSpec
    is_stale: torch.Tensor | bool = True  # Whether an earlier version sampled the token.
    clip_margin: torch.Tensor | float = 0.0  # It widens the clip range on both sides.

    def against_sampling_policy(self) -> "Tokens":
        """These tokens with the policy that sampled them as π_old. Of an earlier version, only the
        engine's log-probs are left. The current one keeps the trainer's, so that the engine's
        rounding does not count as a change of the policy."""
        is_stale = torch.as_tensor(self.is_stale, device=self.logprobs.device)
        return replace(self, old_logprobs=self.rollout_logprobs.where(is_stale, self.old_logprobs))

    def sample_mean(self, values: torch.Tensor) -> torch.Tensor:
        """For each token, the mean of `values` over its sample."""
        counts = torch.bincount(self.sample)
        sums = values.new_zeros(len(counts)).index_add(0, self.sample, values)
        return (sums / counts)[self.sample]


def policy_loss(tokens: Tokens) -> torch.Tensor:
    spec, advantages = tokens.spec, tokens.advantages
    log_ratio = tokens.logprobs - tokens.old_logprobs
    if spec.loss == "gspo":
        log_ratio = tokens.sample_mean(log_ratio)
        if (
            spec.gspo_per_token
        ):  # The same value, but a token's weight scales only its own gradient.
            log_ratio = log_ratio.detach() + (tokens.logprobs - tokens.logprobs.detach())
    ratio = log_ratio.clamp(max=LOG_RATIO_MAX).exp()
    margin = tokens.clip_margin
    clipped = ratio.clamp(min=1 - spec.clip_low - margin).clamp(max=1 + spec.clip_high + margin)
    if spec.loss == "cispo":
        return -clipped.detach() * advantages * tokens.logprobs
    loss = torch.maximum(-ratio * advantages, -clipped * advantages)
    if spec.dual_clip and spec.loss == "clipped":  # Only a negative advantage gives a loss above 0.
        return loss.clamp(max=spec.dual_clip * advantages.abs())
    return loss


def sampled_entropy(tokens: Tokens) -> torch.Tensor:
    """-log π times the ratio π / π_old. Over tokens sampled from π_old, its mean and its mean
    gradient are those of the entropy of π, so no backend has to keep the logits for it."""
    ratio = (tokens.logprobs - tokens.old_logprobs).clamp(max=_ENTROPY_LOG_RATIO_MAX).exp()
    return -tokens.logprobs.detach() * ratio


def importance_weights(tokens: Tokens) -> torch.Tensor:
    """Truncated importance sampling: min(π_old / π_rollout, cap)."""
    log_ratio = tokens.old_logprobs - tokens.rollout_logprobs
    ratio = log_ratio.masked_fill(log_ratio.abs() < _ROUNDING, 0).exp()
    return ratio.clamp(max=tokens.spec.importance_cap)


def value_loss(
    spec: AlgorithmSpec, values: torch.Tensor, old: torch.Tensor, returns: torch.Tensor
) -> torch.Tensor:
    """PPO's clipped squared error, times `value_coef`."""
    clipped = old + (values - old).clamp(-spec.value_clip, spec.value_clip)
    return spec.value_coef / 2 * torch.maximum((values - returns) ** 2, (clipped - returns) ** 2)


class TokenLoss:
    """The algorithm's or the user's policy loss, with importance weights and the KL penalty."""

    def __init__(self, spec: AlgorithmSpec) -> None:
        self._spec = spec
        self._custom = load_loss_function(spec.loss_function) if spec.loss_function else None

    def __call__(self, tokens: Tokens) -> torch.Tensor:
        spec = self._spec
        # A user's loss may have no ratio. It keeps π_old, so that the weights correct all the lag.
        if spec.uses_importance_weights and self._custom is None:
            tokens = tokens.against_sampling_policy()
        loss = self._policy_loss(tokens)
        if spec.entropy_coef:
            loss = loss - spec.entropy_coef * sampled_entropy(tokens)
        if spec.uses_importance_weights:
            loss = loss * importance_weights(tokens)
        if spec.kl_coef and spec.kl_placement == "loss":
            difference = tokens.logprobs - tokens.reference_logprobs
            loss = loss + spec.kl_coef * kl_estimate(difference, spec.kl_estimator, spec.kl_clamp)
        return loss

    def _policy_loss(self, tokens: Tokens) -> torch.Tensor:
        if self._custom is None:
            return policy_loss(tokens)
        name = str(self._spec.loss_function)
        hint = "return one loss per token, computed from tokens.logprobs; Yeto averages them"
        try:
            with OutOfMemoryErrors():
                loss = self._custom(tokens)
        except torch.OutOfMemoryError:
            raise  # The step is tried again in smaller passes.
        except Exception as error:
            what = f"the loss function raised {describe_error(error)}"
            raise YetoError("E_CONFIG", what, name, hint) from error
        if not isinstance(loss, torch.Tensor):
            found = f"a {type(loss).__name__}"
        elif loss.shape != tokens.logprobs.shape:
            found = f"the shape {list(loss.shape)} for {len(tokens.logprobs)} tokens"
        elif not loss.requires_grad:
            found = "a tensor without a gradient"
        else:
            return loss.float()
        raise YetoError("E_CONFIG", f"the loss function returned {found}", name, hint)
