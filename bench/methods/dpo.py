# SPDX-License-Identifier: Apache-2.0
"""DPO on the 135M model in fp32, with LoRA of rank 16 on all linear layers.

A step is one pass over 8 pairs, TRL's default. It is a single epoch, so both sides' times include
the reference's pass over every pair. A prompt is a function of the standard library, the chosen
answer is its docstring, and the rejected one is another function's.
"""

import ast
import random
from collections.abc import Iterator
from itertools import islice, pairwise
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM

from bench.convergence.corpus import modules
from bench.methods.contest import compare, run_learner
from bench.sft.arms import lora_config, marked_tokenizer, read_rows
from bench.sft.rows import Row, write
from scripts import demo_model

STEPS, STEP_PAIRS, LENGTH_MAX, RATE = 2, 8, 192, 1e-5
SLACK = 1.05  # Leaves the packer room to need no further step.


def measure(folder: Path, runs: int) -> None:
    base = demo_model.fetch()
    tokenizer = marked_tokenizer(base)
    fitting = (row for row in all_pairs() if max(lengths(tokenizer, row)) <= LENGTH_MAX)
    rows = list(islice(fitting, STEPS * STEP_PAIRS))
    prompt, *whole = torch.tensor([lengths(tokenizer, row) for row in rows]).float().mean(0)
    print(
        f"{len(rows)} pairs; mean tokens: prompt {prompt:.0f}, with an answer {sum(whole) / 2:.0f}"
    )
    compare("dpo", base, write(folder / "rows.jsonl", rows), runs, goals=(2, 0.5))


def all_pairs() -> Iterator[Row]:
    functions = {}
    for tree in modules():
        for node in ast.walk(tree):
            if isinstance(node, ast.FunctionDef) and len(ast.get_docstring(node) or "") >= 80:
                text, node.body = ast.get_docstring(node), node.body[1:]
                functions[text] = ast.unparse(node)
    shuffled = random.Random(0).sample(list(functions), len(functions))
    for other, own in pairwise(shuffled):
        yield {
            "prompt": [
                {"role": "system", "content": "Write the docstring."},
                {"role": "user", "content": functions[own]},
            ],
            "chosen": [{"role": "assistant", "content": own}],
            "rejected": [{"role": "assistant", "content": other}],
        }


def lengths(tokenizer: Any, row: Row) -> list[int]:
    """Of the prompt alone, and with each answer."""
    talks = [row["prompt"] + answer for answer in ([], row["chosen"], row["rejected"])]
    return [len(ids) for ids in tokenizer.apply_chat_template(talks)["input_ids"]]


def train_yeto(base: str, rows: str, out: Path) -> dict[str, float]:
    tokenizer = marked_tokenizer(base)
    tokens = sum(sum(lengths(tokenizer, row)[1:]) for row in read_rows(rows))
    del tokenizer
    size = "--seq-len", round(SLACK * tokens / STEPS), "--batch-examples", STEP_PAIRS
    return run_learner(base, rows, out, "--training-mode", "dpo", "--lr", RATE, *size)


def train_trl(base: str, rows: str, out: Path) -> dict[str, float]:
    from datasets import Dataset
    from trl import DPOConfig, DPOTrainer

    config = DPOConfig(
        output_dir=str(out), use_cpu=True, bf16=False, per_device_train_batch_size=STEP_PAIRS,
        num_train_epochs=1, learning_rate=RATE,
        save_strategy="no", report_to="none", disable_tqdm=True,
    )  # fmt: skip
    trainer = DPOTrainer(
        AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32),
        args=config,
        train_dataset=Dataset.from_list(read_rows(rows)),
        processing_class=marked_tokenizer(base),
        peft_config=lora_config(),
    )
    done, tokens = trainer.train(), trainer.state.log_history[-1]["num_tokens"]
    return {"steps": done.global_step, "tokens": tokens, "seconds": done.metrics["train_runtime"]}
