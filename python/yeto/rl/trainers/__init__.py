# SPDX-License-Identifier: Apache-2.0
"""The frameworks that train a policy. Each is a module whose `TRAINER` is a `PolicyTrainer`."""

from importlib import import_module

from yeto.learner.options import Options
from yeto.rl.trainers.port import PolicyTrainer

__all__ = ["PolicyTrainer", "find_trainer"]


def find_trainer(options: Options) -> type[PolicyTrainer]:
    """The trainer that --rl-backend names. Only now is its framework imported."""
    name = "native" if options.rl_backend == "auto" else options.rl_backend
    trainer: type[PolicyTrainer] = import_module(f"{__name__}.{name}").TRAINER
    return trainer
