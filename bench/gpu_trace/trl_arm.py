# SPDX-License-Identifier: Apache-2.0
"""TRL's SFTTrainer with Liger on the simulated GPU. It prints the counts of its second step.

python trl_arm.py MODEL TOKENS TARGETS on|off
"""

import json
import os
import sys
from typing import Any

import simulated_gpu


def main(model: str, tokens: str, targets: str, checkpointing: str) -> None:
    os.environ["USE_HUB_KERNELS"] = "NO"
    simulated_gpu.install(80e9, ranks=1)
    import torch

    torch.cuda.device_count = lambda: 1  # With more, the Trainer would use DataParallel.
    from datasets import Dataset
    from peft import LoraConfig
    from transformers import AutoModelForCausalLM, TrainerCallback
    from trl import SFTConfig, SFTTrainer

    class Counting(TrainerCallback):
        def on_step_begin(self, *_: Any, **__: Any) -> None:
            self._block = simulated_gpu.counted()
            self.counts = self._block.__enter__()

        def on_step_end(self, *_: Any, **__: Any) -> None:
            self._block.__exit__(None, None, None)

    # One example fills the sequence, so TRL needs neither flash-attn nor a mask.
    mask = [0] * (int(tokens) - int(targets)) + [1] * int(targets)
    rows = Dataset.from_list([{"input_ids": [5] * len(mask), "completion_mask": mask}] * 2)
    config = SFTConfig(
        output_dir="trl", bf16=True, use_liger_kernel=True, max_length=len(mask), max_steps=2,
        gradient_checkpointing=checkpointing == "on", per_device_train_batch_size=1,
        completion_only_loss=True, save_strategy="no", report_to="none", disable_tqdm=True,
        dataloader_pin_memory=False,
    )  # fmt: skip
    counting = Counting()
    SFTTrainer(
        AutoModelForCausalLM.from_pretrained(model, dtype=torch.bfloat16, use_kernels=False),
        config,
        train_dataset=rows,
        peft_config=LoraConfig(r=16, target_modules="all-linear", task_type="CAUSAL_LM"),
        callbacks=[counting],
    ).train()
    print(json.dumps(counting.counts))


if __name__ == "__main__":
    simulated_gpu.run_and_exit(main, *sys.argv[1:])
