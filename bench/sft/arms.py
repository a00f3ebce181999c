# SPDX-License-Identifier: Apache-2.0
"""One pass over the rows by one trainer, on one thread and in a process of its own.

    python -m bench.sft.arms yeto|trl|trl-unpacked|trl-default MODEL ROWS OUT [SEQ_LEN SEQUENCES]

Leaves OUT/adapter and OUT/result.json. Time is that of the steps alone; memory is the largest
resident size of the whole process.
"""

from __future__ import annotations

import json
import re
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from peft import LoraConfig
from transformers import AutoModelForCausalLM, PreTrainedTokenizerFast

from bench.sft.rows import MARKED_TEMPLATE, SEQ_LEN, Row
from yeto.learner.lora_init import initial_values

STEP_BINS = 2
UNPACKED_ROWS = 4  # more rows a pass would need more padding
RATE = 3e-4
WARMUP_STEPS = 20


class StepShape(NamedTuple):
    seq_len: int = SEQ_LEN
    sequences: int = STEP_BINS


@contextmanager
def watched(owner: Any, name: str) -> Iterator[dict[str, Any]]:
    """When the function `name` of `owner` was called, with what, and how long it took."""
    seen: dict[str, Any] = {}
    function = getattr(owner, name)

    def call(*arguments: Any) -> Any:
        seen["arguments"] = arguments
        seen["begin"] = time.perf_counter()
        result = function(*arguments)
        seen["seconds"] = time.perf_counter() - seen["begin"]
        return result

    with patch.object(owner, name, call):
        yield seen


def counts_of(run: dict[str, Any]) -> Any:
    """What a `TrainingLoop` has trained, given what `watched` has seen of its `run`."""
    return run["arguments"][0]._state.counts


def train_yeto(base: str, rows: str, out: Path, step: StepShape) -> dict[str, float]:
    from yeto.learner import cli
    from yeto.learner.training.loop import TrainingLoop
    from yeto.tasks.causal_lm import model

    flags = [
        "--model", base, "--data", rows, "--out-dir", out, "--cache-dir", out.parent / "cache",
        "--seq-len", step.seq_len, "--global-batch-size", step.sequences, "--epochs", 1,
        "--inner-lr", RATE, "--schedule", "constant", "--warmup-steps", WARMUP_STEPS,
        "--gradient-checkpointing", "on", "--device", "cpu", "--threads", 1,
    ]  # fmt: skip
    begin = time.perf_counter()
    with watched(model, "load_base") as load, watched(TrainingLoop, "run") as steps:
        if code := cli.main([str(flag) for flag in flags]):
            sys.exit(code)
    return {
        "steps": counts_of(steps).steps,
        "targets": counts_of(steps).targets,
        "seconds": steps["seconds"],
        "start_s": steps["begin"] - begin - load["seconds"],
    }


def train_trl(base: str, rows: str, out: Path, step: StepShape, packing: bool) -> dict[str, float]:
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    data = Dataset.from_list(read_rows(rows))
    config = SFTConfig(
        output_dir=str(out), use_cpu=True, bf16=False, max_length=step.seq_len, packing=packing,
        per_device_train_batch_size=step.sequences if packing else UNPACKED_ROWS,
        assistant_only_loss=True, num_train_epochs=1, learning_rate=RATE,
        save_strategy="no", report_to="none", disable_tqdm=True,
    )  # fmt: skip
    trainer = SFTTrainer(
        AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32),
        config,
        train_dataset=data,
        processing_class=marked_tokenizer(base),
        peft_config=lora_config(),
    )
    # The same first values and the same rates as Yeto's.
    for name, tensor in trainer.model.named_parameters():
        if tensor.requires_grad:
            first = initial_values(0, name.replace(".default", ""), tuple(tensor.shape))
            tensor.data.copy_(torch.from_numpy(first))
    trainer.lr_scheduler = torch.optim.lr_scheduler.LambdaLR(
        trainer.create_optimizer(), lambda step: min(1.0, (step + 1) / WARMUP_STEPS)
    )
    labels = (batch["labels"][:, 1:] for batch in trainer.get_train_dataloader())
    targets = sum(int((some != -100).sum()) for some in labels)
    done = trainer.train()
    if not trainer.model.is_activation_checkpointing:
        sys.exit("TRL no longer computes blocks again by default: the arms differ")
    trainer.model.save_pretrained(out / "adapter")
    return {"steps": done.global_step, "targets": targets, "seconds": done.metrics["train_runtime"]}


def train_trl_default(base: str, rows: str, out: Path) -> dict[str, float]:
    """TRL's own batch, epochs and schedule, with Yeto's rate, adapter and loss on answers only.
    Gradient checkpointing would change only the time."""
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    config = SFTConfig(
        output_dir=str(out), use_cpu=True, bf16=False, gradient_checkpointing=False,
        assistant_only_loss=True, learning_rate=RATE,
        save_strategy="no", report_to="none", disable_tqdm=True,
    )  # fmt: skip
    trainer = SFTTrainer(
        AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32),
        config,
        train_dataset=Dataset.from_list(read_rows(rows)),
        processing_class=marked_tokenizer(base),
        peft_config=lora_config(),
    )
    done = trainer.train()
    trainer.model.save_pretrained(out / "adapter")
    return {"steps": done.global_step}


def read_rows(file: str) -> list[Row]:
    return [json.loads(line) for line in Path(file).read_text().splitlines()]


def lora_config() -> LoraConfig:
    return LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")


def marked_tokenizer(base: str | Path) -> Any:
    """As tokenizer.json has it: the class that AutoTokenizer chooses cuts numbers another way."""
    return PreTrainedTokenizerFast.from_pretrained(base, chat_template=MARKED_TEMPLATE)


def main() -> None:
    arm, base, rows, folder, *sizes = sys.argv[1:]
    out, step = Path(folder), StepShape(*map(int, sizes))
    if arm != "trl-default":  # which is not timed
        torch.set_num_threads(1)
    if arm == "yeto":
        result = train_yeto(base, rows, out, step)
    elif arm == "trl-default":
        result = train_trl_default(base, rows, out)
    else:
        result = train_trl(base, rows, out, step, packing=arm == "trl")
    write_result(out, result)


def write_result(out: Path, result: dict[str, float]) -> None:
    # Not getrusage: that counts what the parent had when it started this process.
    (peak,) = re.findall(r"VmHWM:\s*(\d+) kB", Path("/proc/self/status").read_text())
    (out / "result.json").write_text(json.dumps(result | {"bytes": 1024 * int(peak)}))


if __name__ == "__main__":
    main()
