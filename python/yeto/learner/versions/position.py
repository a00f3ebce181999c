# SPDX-License-Identifier: Apache-2.0
"""How far a run has come."""

from dataclasses import dataclass

from yeto.learner.data.training import Training


@dataclass(frozen=True)
class Position:
    step: int = 0  # Optimizer steps, or RL rounds.
    progress: float = 0.0  # The share of the run.
    epochs: float = 0.0


def position_at(step: int, training: Training, step_limit: int) -> Position:
    """Of a run with one optimizer. `step_limit` is 0 if there is none."""
    examples = training.examples_after(step)
    limits = (step, step_limit), (step, training.steps), (examples, training.total_examples)
    progress = max((done / limit for done, limit in limits if limit), default=0.0)
    return Position(step, min(1.0, progress), examples / training.epoch.examples)
