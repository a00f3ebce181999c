# SPDX-License-Identifier: Apache-2.0
"""Unsloth. It must be imported before Transformers, PEFT and TRL, which it patches."""

from __future__ import annotations

import os
from typing import Any

import torch

from bench.gpu import attention
from bench.gpu.arm import Arm
from bench.gpu.jobs import LORA_ALPHA, LORA_RANK
from bench.gpu.rival import Rival, lora_targets

_ENVIRONMENT = {
    "UNSLOTH_DISABLE_STATISTICS": "1",
    "UNSLOTH_AUTO_INSTALL": "0",
    "UNSLOTH_MEGA_CACHE": "0",  # It is saved at exit, while the next arm waits.
    # In full tuning, float32 norms of queries and keys would rule out FlashAttention.
    "UNSLOTH_DISABLE_FLOAT32_UPCAST": "1",
}
# By default, the loss takes more memory where more is free.
_FOR_LEAST_MEMORY = {"UNSLOTH_CE_LOSS_TARGET_GB": "0.25"}


class Unsloth(Rival):
    def __init__(self, arm: Arm) -> None:
        super().__init__(arm)
        os.environ.update(_ENVIRONMENT | (_FOR_LEAST_MEMORY if self.job.measures_memory else {}))
        attention.allow_grouped_heads()
        from unsloth import FastLanguageModel

        self._loader = FastLanguageModel
        # True keeps the inputs of recomputed layers on the GPU, and "unsloth" offloads them.
        is_limited = self.job.memory_limit_gb is not None
        self._checkpointing = "unsloth" if self.job.measures_memory else is_limited

    def load(self, tokens_max: int) -> tuple[Any, Any]:
        job = self.job
        model, tokenizer = self._loader.from_pretrained(
            self.arm.model,
            max_seq_length=tokens_max,
            dtype=torch.bfloat16,
            device_map={"": 0},
            load_in_4bit=job.tuning == "qlora",
            load_in_16bit=job.tuning == "lora",
            full_finetuning=job.tuning == "full",
            use_gradient_checkpointing=self._checkpointing,
            offload_embedding=job.measures_memory,
            unsloth_tiled_mlp=job.measures_memory,
            text_only=job.is_hybrid,
            use_exact_model_name=True,
            local_files_only=True,
        )
        if job.tuning != "full":
            experts = ["gate_proj", "up_proj", "down_proj"] if job.has_experts else []
            model = self._loader.get_peft_model(
                model,
                r=LORA_RANK,
                lora_alpha=LORA_ALPHA,
                target_modules=[*lora_targets(job), *experts],
                use_gradient_checkpointing=self._checkpointing,
                **({"checkpoint_skip_layers": "auto"} if job.memory_limit_gb else {}),
            )
        return model, getattr(tokenizer, "tokenizer", tokenizer)

    def trainer_options(self, tokens_max: int) -> dict[str, Any]:
        options = {"gradient_checkpointing": bool(self._checkpointing), "max_length": tokens_max}
        # Without `packing` it turns `padding_free` off for rows that are already tokenized.
        return options if self.job.is_dpo else options | {"packing": True, "padding_free": True}


RIVAL = Unsloth
