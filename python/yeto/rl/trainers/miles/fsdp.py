# SPDX-License-Identifier: Apache-2.0
"""Miles' FSDP actor, which trains a Transformers model in full."""

from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from miles.backends.training_utils.loss import loss_function
from torch.distributed import fsdp

from yeto.rl.trainers.fsdp_state import FsdpState
from yeto.rl.trainers.miles import versions
from yeto.rl.trainers.miles.actor import Batch, YetoActor
from yeto.rl.trainers.miles.job import Job
from yeto.rl.trainers.native_task import disable_dropout

_MilesActor: Any = versions.fsdp_actor()


def start(job: Job, args: Namespace, place: tuple[Any, ...]) -> "FsdpActor":
    # Miles has no option for computing in float32.
    policy = fsdp.MixedPrecisionPolicy(param_dtype=job.dtype, reduce_dtype=torch.float32)
    with patch.object(fsdp, "MixedPrecisionPolicy", lambda **_: policy):
        actor: FsdpActor = versions.start_actor(FsdpActor, args, place, bool(job.spec.kl_coef))
    actor.state = FsdpState(actor.model, actor.optimizer)
    for model in filter(None, (actor.model, actor.ref_model)):
        disable_dropout(model)
    return actor


class FsdpActor(YetoActor, _MilesActor):
    model: Any

    def get_model_cls(self) -> Any:
        kind = super().get_model_cls()

        def load(path: str, attn_implementation: str, **more: Any) -> Any:
            model = kind.from_pretrained(
                path,
                # By default Transformers takes SDPA, unless the model lacks it.
                attn_implementation=None if attn_implementation == "sdpa" else attn_implementation,
                dtype=torch.float32,  # Miles 0.0.2 would train in the checkpoint's precision.
                use_kernels=False,  # They are code from the Hub.
                **more,
            )
            # Miles shards these from the outside in, which fails if one lies within another.
            names = set(model._no_split_modules)
            units = [one for one in model.modules() if type(one).__name__ in names]
            inner = {type(m).__name__ for one in units for m in one.modules() if m is not one}
            model._no_split_modules = sorted(names - inner)
            return model

        return SimpleNamespace(from_pretrained=load)

    def _enable_true_on_policy_optimizations(self, args: Namespace) -> None:
        """Here Miles 0.0.2 would replace Qwen3's expert layer by one for Transformers 4."""

    def forward_passes(self, batches: Iterator[Batch], count: int, args: Namespace) -> None:
        training = torch.is_grad_enabled()
        if training:
            self.optimizer.zero_grad(set_to_none=True)
        for batch in batches:
            # With a cache, Transformers lets packed samples attend to each other.
            logits = self.model(**self._get_model_inputs_args(batch), use_cache=False).logits
            loss, _, _ = loss_function(args, batch, count, logits)
            if training:
                loss.backward()
        if not training:
            self.model.reshard()  # Its gathered copies would not follow an update.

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
