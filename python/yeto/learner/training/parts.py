# SPDX-License-Identifier: Apache-2.0
"""What the loop and each of its collaborators work with."""

from dataclasses import dataclass

from yeto.learner.options import Options
from yeto.learner.process.process import Process
from yeto.learner.snapshots.checkpointer import Checkpointer
from yeto.learner.trainer import Trainer
from yeto.learner.training.state import TrainingState


@dataclass(frozen=True)
class TrainingParts:
    options: Options
    trainer: Trainer
    state: TrainingState
    checkpointer: Checkpointer
    process: Process
