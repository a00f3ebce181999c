# SPDX-License-Identifier: Apache-2.0
"""Runs optimizer steps on a tiny model."""

from collections.abc import Sequence
from typing import Any

from shared.training.loading import collate
from yeto.backends.torch.optimizer import Optimizer
from yeto.learner.batches import Step
from yeto.learner.trainer import StepResult


def train(optimizer: Optimizer, parts: Sequence[Sequence[Any]], rate: float) -> StepResult:
    """One step over the rows of `parts`, each a micro-batch."""
    optimizer.accumulate([collate(part) for part in parts])
    return optimizer.apply(Step([row for part in parts for row in part]).work, rate)
