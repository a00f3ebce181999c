# SPDX-License-Identifier: Apache-2.0
"""A rival's arm: its own trainer, on the examples that Yeto trains in each step."""

from __future__ import annotations

import os
import sys
import traceback
from importlib import import_module
from typing import Any

import torch

from bench.gpu import batching, device
from bench.gpu.arm import Arm, Example, Result, Signal
from bench.gpu.rival import Rival, UnsupportedError

MicroBatches = list[list[Example]]


def make_trainer(rival: Rival, steps: list[list[Example]]) -> Any:
    """Its dataset is a placeholder, since `run` gives it the micro-batches."""
    import trl
    from datasets import Dataset

    job, on_gpu = rival.job, rival.arm.on_gpu
    batches = (batch for step in steps for batch in batching.packed(step, job.micro_batches))
    tokens_max = max(job.seq_len, *(sum(one.tokens for one in batch) for batch in batches))
    model, tokenizer = rival.load(tokens_max)
    options = rival.trainer_options(tokens_max) | {
        "output_dir": "out", "report_to": "none", "disable_tqdm": True,
        "logging_strategy": "no", "logging_nan_inf_filter": False, "save_strategy": "no",
        "per_device_train_batch_size": 1, "gradient_accumulation_steps": job.micro_batches,
        "num_train_epochs": 1, "learning_rate": 1e-5, "lr_scheduler_type": "constant",
        "warmup_steps": 0, "weight_decay": 0.0, "max_grad_norm": 1.0, "optim": "adamw_torch_fused",
        "bf16": on_gpu, "use_cpu": not on_gpu, "router_aux_loss_coef": 0.0,
        "accelerator_config": {"non_blocking": True},
    }  # fmt: skip
    if job.is_dpo:
        rows = [{"prompt": " a", "chosen": " b", "rejected": " c"}]
        kind, config = trl.DPOTrainer, trl.DPOConfig(**options, beta=0.1)
    else:
        rows = [_row(one) for one in steps[0]]
        prepared = {"skip_prepare_dataset": True}
        kind, config = trl.SFTTrainer, trl.SFTConfig(**options, dataset_kwargs=prepared)
    data = Dataset.from_list(rows)
    return kind(model=model, args=config, train_dataset=data, processing_class=tokenizer)


def _row(example: Example) -> dict[str, list[int]]:
    """As TRL's collators take it."""
    if len(example.sequences) == 1:
        (ids,), (labels,) = example.sequences, example.labels
        return {"input_ids": ids, "labels": labels}
    (chosen, rejected), cut = example.sequences, batching.prompt_tokens(example)
    return {"prompt_ids": chosen[:cut], "chosen_ids": chosen[cut:], "rejected_ids": rejected[cut:]}


def run(rival: Rival, result: Result) -> None:
    from bench.gpu.rival_clock import Clock

    arm, job = rival.arm, rival.job
    arm.send(Signal.IMPORTED)
    arm.wait_for(Signal.LOAD)
    device.limit_memory(arm)
    # cuDNN plans attention anew for each length, which a short run would never repay.
    torch.backends.cuda.enable_cudnn_sdp(False)
    steps = arm.steps()
    trainer = make_trainer(rival, steps)
    packs = getattr(trainer.data_collator, "padding_free", False)
    divide = batching.packed if packs else batching.padded
    *measured, last = (divide(step, job.micro_batches) for step in steps)
    small = [batching.small(steps[-1], job.micro_batches, variant) for variant in range(2)]
    if job.measures_memory:  # The optimizer's state exists only from the second step on.
        before, after = [last], []
    else:  # Within a limit, Unsloth chooses from its first step which layers to recompute.
        before, after = [last] if job.memory_limit_gb else small, small[:1]
    _feed(trainer, [batch for step in (*before, *measured, *after) for batch in step])
    result.tokens = [sum(one.tokens for one in step) for step in steps[:-1]]
    result.trained_parameters = sum(
        one.numel() for one in trainer.model.parameters() if one.requires_grad
    )
    result.settings.append(f"{job.micro_batches} {'packed' if packs else 'padded'} micro-batches")
    Clock(arm, result, len(before)).attach(trainer)
    trainer.train()


def _feed(trainer: Any, batches: MicroBatches) -> None:
    loader = torch.utils.data.DataLoader(
        [list(map(_row, batch)) for batch in batches],
        batch_size=None,
        collate_fn=trainer.data_collator,
        pin_memory=not trainer.args.use_cpu,
    )
    trainer.get_train_dataloader = lambda: loader


def main() -> None:
    arm, result = Arm.read(sys.argv[1]), Result()
    try:
        run(import_module(f"bench.gpu.{arm.name}_rival").RIVAL(arm), result)
    except Exception as error:
        traceback.print_exc()
        reason = f"{type(error).__name__}: {error}".splitlines()[0][:300]
        if result.error is None:
            result.warnings.append(f"the profile failed with {reason}")
        else:
            result.error, result.is_unsupported = reason, isinstance(error, UnsupportedError)
    result.save(arm)
    sys.stdout.flush()
    os._exit(0)  # The next arm waits, and the libraries take seconds to shut down.


if __name__ == "__main__":
    main()
