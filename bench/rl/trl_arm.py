# SPDX-License-Identifier: Apache-2.0
"""TRL's GRPOTrainer on one thread. It runs in TRL's environment:

    python -m bench.rl.trl_arm JOB SEED OUT

JOB is a `Job` as JSON. It saves the adapter in OUT, and prints the numbers of an `Outcome`."""

import json
import runpy
import sys
import time
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, TrainerCallback, set_seed
from trl import GRPOConfig, GRPOTrainer

from bench.rl.arms import Job


class Clock(TrainerCallback):
    def __init__(self) -> None:
        self.seconds: list[float] = []
        self.ready = 0.0

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self.ready = time.process_time()

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.seconds.append(time.process_time())


def main(settings: str, seed: str, out: str) -> None:
    job = Job(**json.loads(settings))
    file, _, reward = job.reward.rpartition(":")
    set_seed(int(seed))  # Also for the adapter's initial weights.
    rows = [json.loads(line) for line in Path(job.data).read_text().splitlines()]
    config = GRPOConfig(
        output_dir=out, use_cpu=True, bf16=False, gradient_checkpointing=False, seed=int(seed),
        per_device_train_batch_size=job.prompts * job.samples, num_generations=job.samples,
        max_completion_length=job.tokens, max_steps=job.rounds, learning_rate=job.rate,
        lr_scheduler_type="constant", loss_type="grpo", beta=0.0, temperature=1.0, delta=3.0,
        save_strategy="no", report_to="none", disable_tqdm=True, logging_steps=1,
    )  # fmt: skip
    clock = Clock()
    trainer = GRPOTrainer(
        AutoModelForCausalLM.from_pretrained(job.model, dtype=torch.float32),
        runpy.run_path(file)[reward],
        config,
        train_dataset=Dataset.from_list(rows),
        peft_config=LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"),
        callbacks=[clock],
    )
    trainer.train()
    trainer.model.save_pretrained(out)
    lengths = [step["completions/mean_length"] for step in trainer.state.log_history[: job.rounds]]
    print(json.dumps([clock.seconds, lengths, clock.ready]))


if __name__ == "__main__":
    main(*sys.argv[1:])
