# SPDX-License-Identifier: Apache-2.0
"""verl's FSDP engine around Yeto's model. verl shards it, makes the micro-batches and steps."""

import re
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
from verl.utils.tensordict_utils import get_non_tensor_data
from verl.workers.engine import EngineRegistry
from verl.workers.engine.fsdp import FSDPEngineWithLMHead

from yeto.learner.log import log
from yeto.rl.trainers.framework import FrameworkTrainer
from yeto.rl.trainers.fsdp_policy import FsdpPolicy
from yeto.rl.trainers.verl.worker import OWN_ENGINE
from yeto.tasks.causal_lm.batch import pack, pad

# Options of the model code that this engine replaces.
_REPLACED = re.compile(r"use_liger|fused_kernel|tiled_mlp|pad_to_length")


@EngineRegistry.register(model_type=OWN_ENGINE, backend="fsdp2", device=["cuda", "npu"])
class FsdpEngine(FSDPEngineWithLMHead):
    trainer: FrameworkTrainer
    module: FsdpPolicy

    def _build_module(self) -> FsdpPolicy:
        trainer, reference = self.trainer, self.engine_config.forward_only
        for argument in filter(_REPLACED.search, trainer.options.rl_backend_arg or ()):
            log.warning(f"--rl-backend-arg {argument} has no effect: Yeto supplies the kernels")
        policy = FsdpPolicy(trainer.options, trainer.start_base, trainer.dtype, reference)
        if self.model_config.enable_gradient_checkpointing:
            policy.gradient_checkpointing_enable()
        return policy

    def _build_lora_module(self, policy: FsdpPolicy) -> FsdpPolicy:
        return policy  # It adds the adapter after sharding.

    def _build_fsdp_module(self, policy: FsdpPolicy) -> FsdpPolicy:
        super()._build_fsdp_module(policy).prepare(self.trainer.device)
        return policy

    def disable_adapter(self) -> Any:
        return self.module.model.disable_adapter()

    def forward_backward_batch(
        self, data: Any, loss_function: Callable[..., Any], forward_only: bool = False
    ) -> Any:
        with self.module.passes(train=not forward_only):
            return super().forward_backward_batch(data, loss_function, forward_only)

    def forward_step(self, data: Any, loss_function: Callable[..., Any], forward_only: bool) -> Any:
        rows: Any = SimpleNamespace(
            ids=data["input_ids"].values().numpy(),
            weights=np.roll(data["loss_mask"].values().numpy(), 1),
            position_ids=data["position_ids"].values().numpy(),
            cu_seqlens=data["input_ids"].offsets().numpy(),
        )
        collate = pack if get_non_tensor_data(data, "use_remove_padding", True) else pad
        output = {"targets": self.module.logprobs(collate([rows]), data["temperature"])}
        return loss_function(output, data, self.get_data_parallel_group())[0], {}
