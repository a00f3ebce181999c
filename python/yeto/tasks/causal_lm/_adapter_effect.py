# SPDX-License-Identifier: Apache-2.0
"""Judges a merge by comparing its error in the logits with the adapter's own effect on them."""

from dataclasses import dataclass

import torch

_SHARE_TOLERANCE = 0.1
# Noise in the weights moves all positions alike, so this much of it may look like a bias.
_NOISE_ALLOWANCE = 0.5
_FLOAT32_NOISE = 1e-5  # As a share of the logits.
_HARMLESS_ERROR = 0.1  # Computing in bf16 changes the logits about this much.


@dataclass(frozen=True)
class Verdict:
    """The shares are None if the adapter has no measurable effect."""

    effect_kept: float | None
    relative_error: float | None
    passed: bool


def judge_merge(base: torch.Tensor, adapted: torch.Tensor, merged: torch.Tensor) -> Verdict:
    """The arguments are float32 logits of shape [positions, vocabulary]. `base` lacks new tokens.

    A merge fails if it has clearly more or less of the effect than the adapter, or if its error
    is larger than the effect and not harmless."""
    effect = _centered(adapted[:, : base.shape[1]] - base)
    error = _centered(merged - adapted)
    effect_size = _root_mean_square(effect)
    error_size = _root_mean_square(error)
    is_measurable = effect_size > _FLOAT32_NOISE * _root_mean_square(base)
    if not (is_measurable and torch.isfinite(error).all()):
        return Verdict(None, None, error_size <= _HARMLESS_ERROR)

    # Least squares for error = bias * effect + noise.
    shared_error = error[:, : base.shape[1]]
    bias = float((shared_error * effect).sum() / effect.square().sum())
    noise = _root_mean_square(shared_error - bias * effect) / effect_size
    is_biased = abs(bias) > _SHARE_TOLERANCE + _NOISE_ALLOWANCE * noise
    is_noisy = error_size > max(effect_size, _HARMLESS_ERROR)
    return Verdict(1 + bias, error_size / effect_size, not (is_biased or is_noisy))


def _root_mean_square(values: torch.Tensor) -> float:
    return float(values.square().mean().sqrt())


def _centered(logits: torch.Tensor) -> torch.Tensor:
    """Adding a constant to the logits of a position changes no probability."""
    return logits - logits.mean(dim=1, keepdim=True)
