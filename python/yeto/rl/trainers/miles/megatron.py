# SPDX-License-Identifier: Apache-2.0
"""Miles' Megatron actor, with tensor, pipeline and expert parallelism, and LoRA."""

from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import torch
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.utils import get_model_config, unwrap_model
from miles.backends.megatron_utils import model as miles_model
from miles.backends.megatron_utils.parallel import get_packed_seq_params
from miles.backends.training_utils.loss import loss_function

from yeto.decoder.head import Sampler
from yeto.learner.heartbeat import report_progress
from yeto.rl.trainers.megatron_state import MegatronState
from yeto.rl.trainers.miles import versions
from yeto.rl.trainers.miles.actor import Batch, YetoActor, targets_of
from yeto.rl.trainers.miles.job import Job
from yeto.rl.trainers.miles.megatron_model import Adapter, described, stored_tensors
from yeto.tasks.causal_lm.megatron_logprobs import SplitHead

_MilesActor: Any = versions.megatron_actor()


def start(job: Job, args: Namespace, place: tuple[Any, ...]) -> "MegatronActor":
    args.yeto_job = job
    args.lora_rank = 0  # The adapters are part of the model. Miles would look for its own.
    args.bf16, args.params_dtype = job.dtype == torch.bfloat16, job.dtype  # Miles insists on bf16.
    with (
        # Miles loads only Megatron's own checkpoints without Megatron-Bridge.
        patch.object(miles_model, "load_checkpoint", lambda *_, **__: (0, 0)),
        # Each rank would pin a copy of its weights in host memory, for Miles' own engines.
        patch(f"{_MilesActor.__module__}.named_params_and_buffers", lambda *_, **__: ()),
    ):
        actor: MegatronActor = versions.start_actor(MegatronActor, args, place, with_ref=False)
    decay = job.options.weight_decay
    actor.state = MegatronState(actor.model, actor.optimizer, described(job.shapes), decay)
    if job.options.tuning == "full":
        actor.state.write("weights", stored_tensors(job.base, job.shapes))
        if job.spec.kl_coef:
            actor.weights_backuper.backup("ref")
    config = get_model_config(actor.model[0])
    config.finalize_model_grads_func = _finalize_gradients
    config.timers = None
    return actor


def _finalize_gradients(chunks: list[Any], *arguments: Any, **keywords: Any) -> None:
    unwrap_model(chunks[0]).lora_step.add_gradients()
    miles_model.finalize_model_grads_with_empty_cache(chunks, *arguments, **keywords)


class MegatronActor(YetoActor, _MilesActor):
    def forward_passes(self, batches: Iterator[Batch], count: int, args: Namespace) -> None:
        def forward(batches: Iterator[Batch], model: Any) -> tuple[torch.Tensor, Any]:
            report_progress()
            batch = next(batches)
            packed = get_packed_seq_params(batch, args)
            return model(batch["tokens"], None, None, packed_seq_params=packed), partial(end, batch)

        def end(batch: Batch, states: torch.Tensor) -> Any:
            head = SplitHead(unwrap_model(self.model[0]), self.job.options.loss_chunk)
            sampler = Sampler(args.rollout_temperature)
            logprobs = head.targets(states, *targets_of(batch), sampler).logprobs
            return loss_function(args, batch, count, logprobs, apply_megatron_loss_scaling=True)

        training = torch.is_grad_enabled()
        (model,) = self.model
        model.train(training)
        unwrap_model(model).lora_step.join_factors()
        if training:
            model.zero_grad_buffer()
            self.optimizer.zero_grad()
        get_forward_backward_func()(
            forward_step_func=forward,
            data_iterator=batches,
            model=self.model,
            num_microbatches=count,
            seq_length=args.seq_length,
            micro_batch_size=1,
            forward_only=not training,
        )

    @contextmanager
    def as_reference(self) -> Iterator[None]:
        if self.job.options.tuning == "full":
            self.weights_backuper.backup("actor")
        self._use("ref")
        try:
            yield
        finally:
            self._use("actor")

    def gradient_norm(self) -> float:
        return float(self.state.grad_norm())

    def update(self, lr: float) -> None:
        self.state.begin_step(lr)
        self.optimizer.step()

    def _use(self, tag: str) -> None:
        if self.job.options.tuning == "full":
            self.weights_backuper.restore(tag)
        for module in self.model[0].modules():
            if isinstance(module, Adapter):
                module.enabled = tag == "actor"
