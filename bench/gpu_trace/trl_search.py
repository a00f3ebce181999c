# SPDX-License-Identifier: Apache-2.0
"""TRL's fastest LoRA step on the simulated GPU, with Liger and padding-free packing.

    python trl_search.py MODEL GPU EXAMPLES

EXAMPLES is JSON: the tokens and the targets of each example of the step. They are packed evenly
into the fewest passes that fit, without and with checkpointing. TRL may fill the whole memory, and
its data loader takes no time. The last line has the best step for each type of adapter.
"""

import gc
import json
import os
import sys
from typing import Any

import simulated_gpu
import torch
from gpu_kinds import GPU_KINDS
from gpu_search import attempt, balanced
from gpu_traces import describe
from torch.nn.attention.varlen import varlen_attn

Example = tuple[int, int]


def attention(
    _layer: Any, query: Any, key: Any, value: Any, _mask: None, scaling: float, **batch: Any
) -> tuple[torch.Tensor, None]:
    """In place of the package flash-attn: PyTorch's copy of that kernel, which Yeto uses too."""
    flat = [one.squeeze(0).transpose(0, 1).bfloat16() for one in (query, key, value)]
    rows = [batch[f"{name}_{side}"] for name in ("cu_seq_lens", "max_length") for side in "qk"]
    out = varlen_attn(*flat, *rows, scale=scaling, window_size=(-1, 0), enable_gqa=True)
    return out.unsqueeze(0), None


def packed_row(examples: list[Example]) -> dict[str, list[int]]:
    labels = []
    for tokens, targets in examples:
        labels += [-100] * (tokens - targets) + [5] * targets
    lengths = [tokens for tokens, _ in examples]
    return {"input_ids": [5] * len(labels), "labels": labels, "seq_lengths": lengths}


def trace_step(model: Any, passes: list[list[Example]], checkpointing: bool) -> dict[str, Any]:
    from datasets import Dataset
    from transformers import TrainerCallback
    from trl import SFTConfig, SFTTrainer

    class Counting(TrainerCallback):
        def on_step_begin(self, *_: Any, optimizer: Any, **__: Any) -> None:
            for group in optimizer.param_groups:  # As in later steps, the moments exist.
                for tensor in group["params"]:
                    tensor.grad = torch.empty_like(tensor)
            optimizer.step()
            model.zero_grad()
            self._block = simulated_gpu.counted()
            self.counts: dict[str, Any] = self._block.__enter__()

        def on_step_end(self, *_: Any, **__: Any) -> None:
            self._block.__exit__(None, None, None)

    config = SFTConfig(
        output_dir="trl", bf16=True, use_liger_kernel=True, padding_free=True, max_length=None,
        gradient_checkpointing=checkpointing, per_device_train_batch_size=1, max_steps=1,
        gradient_accumulation_steps=len(passes), dataset_kwargs={"skip_prepare_dataset": True},
        optim="adamw_torch_fused", logging_nan_inf_filter=False, dataloader_pin_memory=False,
        train_sampling_strategy="sequential", save_strategy="no", report_to="none",
        disable_tqdm=True,
    )  # fmt: skip
    counting = Counting()
    rows = Dataset.from_list(list(map(packed_row, passes)))
    SFTTrainer(model, config, train_dataset=rows, callbacks=[counting]).train()
    return counting.counts | {"setting": f"{len(passes)} passes, checkpointing {checkpointing}"}


def fastest_step(base: Any, examples: list[Example], adapter_dtype: str) -> dict[str, Any]:
    from peft import LoraConfig, get_peft_model

    lora = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")
    model = get_peft_model(base, lora, autocast_adapter_dtype=adapter_dtype == "float32")
    steps: list[dict[str, Any]] = []
    for checkpointing in (False, True):
        for count in range(1, len(examples) + 1):
            passes = balanced(examples, count, lambda example: example[0])
            if step := attempt(trace_step, model, passes, checkpointing):
                print(f"TRL, {adapter_dtype} adapter, {step['setting']}: {describe(step)}")
                steps.append(step)
                break
    return min(steps, key=lambda step: step["seconds"])


def main(folder: str, gpu: str, examples: str) -> None:
    os.environ["USE_HUB_KERNELS"] = "NO"
    simulated_gpu.install(GPU_KINDS[gpu].gb * 1e9, ranks=1, kind=gpu)
    torch.cuda.device_count = lambda: 1  # With more, the Trainer would use DataParallel.
    import liger_kernel.transformers.monkey_patch  # noqa: F401  Once, and not in each attempt.
    from transformers import AttentionInterface, AutoModelForCausalLM
    from trl import SFTTrainer  # noqa: F401

    AttentionInterface.register("varlen", attention)
    base = AutoModelForCausalLM.from_pretrained(
        folder, dtype=torch.bfloat16, use_kernels=False, attn_implementation="varlen"
    ).cuda()
    gc.freeze()
    rows = json.loads(examples)
    print(json.dumps({one: attempt(fastest_step, base, rows, one) for one in ("float32", "bf16")}))


if __name__ == "__main__":
    simulated_gpu.run_and_exit(main, *sys.argv[1:])
