# SPDX-License-Identifier: Apache-2.0
"""Judges a merge by comparing its error in the logits with the adapter's own effect on them."""

from dataclasses import dataclass

import torch

_SHARE_TOLERANCE = 0.1
_STANDARD_ERRORS = 3
# Root mean squares of logit differences: that of float32, and that of computing in bf16.
_MEASURABLE_EFFECT = 1e-4
_HARMLESS_ERROR = 0.1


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
    effect_size = float(effect.square().mean().sqrt())
    error_size = float(error.square().mean().sqrt())
    if not torch.isfinite(error).all() or not effect_size > _MEASURABLE_EFFECT:
        return Verdict(None, None, error_size <= _HARMLESS_ERROR)

    # Least squares for error = bias * effect, with each position as one sample.
    products = (error[:, : base.shape[1]] * effect).sum(dim=1)
    squares = effect.square().sum(dim=1)
    bias = float(products.sum() / squares.sum())
    standard_error = float((products - bias * squares).norm() / squares.sum())
    is_biased = abs(bias) > _SHARE_TOLERANCE + _STANDARD_ERRORS * standard_error
    is_noisy = error_size > max(effect_size, _HARMLESS_ERROR)
    return Verdict(1 + bias, error_size / effect_size, not (is_biased or is_noisy))


def _centered(logits: torch.Tensor) -> torch.Tensor:
    """Adding a constant to the logits of a position changes no probability."""
    return logits - logits.mean(dim=1, keepdim=True)
