# SPDX-License-Identifier: Apache-2.0
"""The backends that train a policy. Each has a module whose `TRAINER` is a `PolicyTrainer`."""

from importlib import import_module

from yeto.learner.options import Options
from yeto.rl.trainers.choice import choose_backend
from yeto.rl.trainers.port import PolicyTrainer

__all__ = ["PolicyTrainer", "choose_backend", "find_trainer"]


def find_trainer(options: Options) -> type[PolicyTrainer]:
    """The trainer that --rl-backend names. Only now is PyTorch imported."""
    name = choose_backend(options).name
    module = name if name == "native" else f"{name}.trainer"
    trainer: type[PolicyTrainer] = import_module(f"{__name__}.{module}").TRAINER
    return trainer
