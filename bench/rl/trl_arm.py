# SPDX-License-Identifier: Apache-2.0
"""TRL's GRPOTrainer on the sums task, on one thread. It runs in TRL's environment:

    python -m bench.rl.trl_arm MODEL SEED OUT

It saves the adapter in OUT, and prints the CPU seconds at the end of each step as a JSON list."""

import json
import runpy
import sys
import time
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, TrainerCallback
from trl import GRPOConfig, GRPOTrainer

from bench.rl import sums

SCORE = runpy.run_path(str(sums.EXAMPLE / "rewards.py"))["trl_score"]


class Clock(TrainerCallback):
    def __init__(self) -> None:
        self.seconds: list[float] = []

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.seconds.append(time.process_time())


def main(model: str, seed: str, out: str) -> None:
    rows = [json.loads(line) for line in sums.PROMPTS.read_text().splitlines()]
    config = GRPOConfig(
        output_dir=out, use_cpu=True, bf16=False, gradient_checkpointing=False, seed=int(seed),
        per_device_train_batch_size=sums.BATCH * sums.SAMPLES, num_generations=sums.SAMPLES,
        max_completion_length=sums.TOKENS, max_steps=sums.ROUNDS, learning_rate=sums.RATE,
        lr_scheduler_type="constant", loss_type="grpo", beta=0.0, temperature=1.0,
        save_strategy="no", report_to="none", disable_tqdm=True,
    )  # fmt: skip
    clock = Clock()
    trainer = GRPOTrainer(
        AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32),
        SCORE,
        config,
        train_dataset=Dataset.from_list(rows),
        peft_config=LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"),
        callbacks=[clock],
    )
    trainer.train()
    trainer.model.save_pretrained(out)
    print(json.dumps(clock.seconds))


if __name__ == "__main__":
    main(*sys.argv[1:])
