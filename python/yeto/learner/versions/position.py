# SPDX-License-Identifier: Apache-2.0
"""How far a run has come."""

import math
from dataclasses import dataclass

from yeto.learner.data.fixed_training import FixedTraining


@dataclass(frozen=True)
class Position:
    step: int = 0  # Optimizer steps, or RL rounds.
    progress: float = 0.0  # The share of the run.
    epochs: float = 0.0


def position_at(step: int, training: FixedTraining, step_limit: int) -> Position:
    """With fixed batches, the step says it all. `step_limit` is 0 if there is none."""
    epoch_samples = training.survey["bins"]
    samples = step * training.batch
    if training.trainer_warmup is not None:  # No batch spans two epochs.
        epochs, steps = divmod(step, math.ceil(epoch_samples / training.batch))
        samples = epochs * epoch_samples + steps * training.batch
    limits = (step, step_limit), (step, training.steps), (samples, training.total_samples)
    progress = max((done / limit for done, limit in limits if limit), default=0.0)
    return Position(step, min(1.0, progress), samples / epoch_samples)
