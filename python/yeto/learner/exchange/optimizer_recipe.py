# SPDX-License-Identifier: Apache-2.0
"""What an island with --exchange gradients tells the syncer's optimizer."""

from dataclasses import dataclass

from yeto.learner.checks.capabilities import expert_rank
from yeto.learner.options import Options
from yeto.learner.trainer import TensorRole, Trainer
from yeto.learner.training.schedule import Curve


@dataclass(frozen=True)
class _Conventions:
    """As `wire::Conventions`."""

    epsilon: float
    trainer_steps: int = 0


@dataclass(frozen=True)
class OptimizerRecipe:
    """The RECIPE message. All but `micro_batch` must be equal on all islands; 0 is no limit."""

    micro_batch: int
    batch: int
    lr: float
    beta1: float
    beta2: float
    weight_decay: float
    clip: float
    schedule: Curve
    warmup_steps: int
    max_steps: int
    max_tokens: int
    tensors: list[int]  # For each tensor, the bits of `wire::Training`.
    expert_rank: int
    epoch_samples: int  # The examples of an epoch, and of all epochs.
    data_samples: int
    conventions: _Conventions | None
    data_tokens: int = 0


def _bits(role: TensorRole, muon: bool) -> int:
    experts = 0 if role.expert_axis is None else 4 << role.expert_axis
    return role.decays + 2 * (muon and role.is_hidden) + experts


def optimizer_recipe(options: Options, trainer: Trainer) -> OptimizerRecipe:
    training, muon = trainer.data.training, options.optimizer == "muon"
    roles = trainer.tensor_roles()
    has_experts = any(role.expert_axis is not None for role in roles)
    conventions = _Conventions(options.optimizer_epsilon, int(bool(training.conventions)))
    return OptimizerRecipe(
        micro_batch=training.at_once,
        batch=training.batch,
        lr=options.inner_lr,
        beta1=options.betas[0],
        beta2=options.betas[1],
        weight_decay=options.weight_decay,
        clip=options.clip,
        schedule=Curve.of(options),
        warmup_steps=training.warmup_steps or 0,
        max_steps=options.local_steps or 0,
        max_tokens=options.tokens or 0,
        tensors=[_bits(role, muon) for role in roles],
        expert_rank=expert_rank(options) if has_experts else 0,
        epoch_samples=training.epoch.examples,
        data_samples=training.total_examples,
        conventions=conventions if options.adam_epsilon or training.conventions else None,
    )
