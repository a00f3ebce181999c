# SPDX-License-Identifier: Apache-2.0
"""Miles' FSDP actor, which trains a Transformers model in full."""

from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from itertools import accumulate
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from miles.backends.training_utils.loss import loss_function
from torch.distributed import fsdp

from yeto.rl.trainers.fsdp_policy import FsdpPolicy
from yeto.rl.trainers.fsdp_state import FsdpState
from yeto.rl.trainers.miles import versions
from yeto.rl.trainers.miles.actor import Batch, YetoActor, targets_of
from yeto.rl.trainers.miles.job import Job
from yeto.tasks.causal_lm.batch import Batch as Inputs

_MilesActor: Any = versions.fsdp_actor()


def start(job: Job, args: Namespace, place: tuple[Any, ...]) -> "FsdpActor":
    args.yeto_job = job
    # Miles has no option for computing in float32.
    policy = fsdp.MixedPrecisionPolicy(param_dtype=job.dtype, reduce_dtype=torch.float32)
    with patch.object(fsdp, "MixedPrecisionPolicy", lambda **_: policy):
        actor: FsdpActor = versions.start_actor(FsdpActor, args, place, bool(job.spec.kl_coef))
    actor.state = FsdpState(actor.model, actor.optimizer)
    for model in filter(None, (actor.model, actor.ref_model)):
        model.prepare(actor.device)
    return actor


class FsdpActor(YetoActor, _MilesActor):
    model: Any

    def get_model_cls(self) -> Any:
        job, reference = self.args.yeto_job, hasattr(self, "optimizer")  # The policy comes first.
        arguments = job.options, job.base, job.dtype, reference
        return SimpleNamespace(from_pretrained=lambda *_, **__: FsdpPolicy(*arguments))

    def _get_init_weight_context_manager(self) -> Any:
        return nullcontext  # Miles would load a model with a tied head whole on every rank.

    def packs(self) -> bool:
        return all(model.packs for model in filter(None, (self.model, self.ref_model)))

    def _enable_true_on_policy_optimizations(self, args: Namespace) -> None:
        """Here Miles 0.0.2 would replace Qwen3's expert layer by one for Transformers 4."""

    def forward_passes(self, batches: Iterator[Batch], count: int, args: Namespace) -> None:
        training = torch.is_grad_enabled()
        if training:
            self.optimizer.zero_grad(set_to_none=True)
        for batch in batches:
            logprobs = self.model.logprobs(_inputs(batch), args.rollout_temperature)
            loss, _, _ = loss_function(args, batch, count, logprobs)
            if training:
                loss.backward()

    @contextmanager
    def as_reference(self) -> Iterator[None]:
        policy, self.model = self.model, self.ref_model
        try:
            yield
        finally:
            self.model = policy

    def gradient_norm(self) -> float:
        gradients = [p.grad for p in self.model.parameters() if p.grad is not None]
        norm: Any = torch.nn.utils.get_total_norm(gradients)
        return float(norm.full_tensor())

    def update(self, lr: float) -> None:
        for group in self.optimizer.param_groups:
            group["lr"] = lr
        self.optimizer.step()


def _inputs(batch: Batch) -> Inputs:
    """Without the padding that Miles adds."""
    ends = (0, *accumulate(batch["total_lengths"]))
    inputs = Inputs(batch["tokens"][:, : ends[-1]], *targets_of(batch), ends[-1], ())
    if len(ends) == 2:
        return inputs
    return replace(inputs, position_ids=batch["position_ids"][:, : ends[-1]], cu_seqlens=ends)
