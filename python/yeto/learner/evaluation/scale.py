# SPDX-License-Identifier: Apache-2.0
"""What a held-out loss depends on besides its rows and the weights that it is of."""

from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256

import numpy as np

from yeto.learner.evaluation.row_scores import LOSS
from yeto.learner.model.reference import reference_digest
from yeto.learner.options import Options
from yeto.learner.trainer import Score, Trainer

_PREFERENCE_SETTINGS = (
    "training_mode", "beta", "loss_type", "loss_weights", "desirable_weight", "undesirable_weight",
)  # fmt: skip
_DIFFUSION_SETTINGS = (
    "prediction_type", "zero_terminal_snr", "diffusion_loss_weighting", "diffusion_min_snr_gamma",
    "alpha_mask",
)  # fmt: skip


def loss_scale(options: Options, trainer: Trainer, reference: Sequence[np.ndarray] | None) -> str:
    """A digest, which is empty for a loss that means the same for every model. `reference` is as
    for `Trainer.set_reference`. The noise levels of diffusion are part of the rows."""
    if not (options.is_diffusion or trainer.has_reference):
        return ""
    names = _DIFFUSION_SETTINGS if options.is_diffusion else _PREFERENCE_SETTINGS
    parts = [trainer.base_digest.result(), *(getattr(options, name) for name in names)]
    if not options.is_diffusion:
        inherited = trainer.parameters().inherited
        parts += [reference_digest(reference or ()), inherited.contract() if inherited else {}]
    return sha256(repr(parts).encode()).hexdigest()[:16]


def with_scale(score: Score, scale: str) -> Score:
    if LOSS not in score.rows:
        return score
    return replace(score, rows=score.rows | {LOSS: replace(score.rows[LOSS], scale=scale)})
