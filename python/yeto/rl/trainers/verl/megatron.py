# SPDX-License-Identifier: Apache-2.0
"""verl's Megatron engine with Yeto's chunked head."""

from typing import Any

import torch
from megatron.core.utils import unwrap_model
from verl.workers.engine import EngineRegistry
from verl.workers.engine.megatron import MegatronEngineWithLMHead

from yeto.backends.megatron.head import skip_head
from yeto.decoder.head import Sampler
from yeto.learner.heartbeat import report_progress
from yeto.rl.trainers.framework import FrameworkTrainer
from yeto.rl.trainers.verl.worker import OWN_ENGINE
from yeto.tasks.causal_lm.megatron_logprobs import SplitHead


@EngineRegistry.register(model_type=OWN_ENGINE, backend="megatron")
class MegatronEngine(MegatronEngineWithLMHead):
    trainer: FrameworkTrainer

    def initialize(self) -> None:
        super().initialize()
        skip_head(unwrap_model(self.module[-1]))

    def forward_step(self, *arguments: Any, **more: Any) -> Any:
        report_progress()  # Only the last stage comes to the loss, which reports too.
        return super().forward_step(*arguments, **more)

    def _lm_head_logits_processor(
        self, states: torch.Tensor, label: torch.Tensor, *, batch: Any, **_: Any
    ) -> dict[str, torch.Tensor]:
        """verl does not say here which positions have a target, so all get a log-prob."""
        head = SplitHead(unwrap_model(self.module[-1]), self.trainer.options.loss_chunk)
        every = torch.arange(label.numel(), device=label.device)
        found = head.targets(states, every, label.flatten(), Sampler(batch["temperature"]))
        return {"log_probs": found.logprobs.view_as(label)}
