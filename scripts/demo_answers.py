# SPDX-License-Identifier: Apache-2.0
"""Asks the base model and the adapter the held-out questions, with plain Transformers and PEFT."""

from __future__ import annotations

import json
import warnings
from dataclasses import dataclass
from pathlib import Path

NEW_TOKENS = 8


@dataclass(frozen=True)
class Answer:
    message: str
    expected: str
    before: str
    after: str


def is_right(answer: str, expected: str) -> bool:
    """An exact match, apart from case and a final full stop."""
    return answer.strip().removesuffix(".").lower() == expected


def ask(base: Path, adapter: Path, rows_file: Path) -> list[Answer]:
    """The greedy answers to each row, whose last message is the expected answer."""
    import torch
    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer
    from transformers.utils import logging

    warnings.filterwarnings("ignore", category=FutureWarning)  # PEFT calls deprecated functions.
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    chats = [json.loads(line)["messages"] for line in rows_file.read_text().splitlines()]
    tokenizer = AutoTokenizer.from_pretrained(adapter, padding_side="left")
    prompts = tokenizer.apply_chat_template(
        [chat[:-1] for chat in chats],
        add_generation_prompt=True,
        padding=True,
        return_dict=True,
        return_tensors="pt",
    )
    model = PeftModel.from_pretrained(
        AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32), adapter
    )

    def generate() -> list[str]:
        ids = model.generate(**prompts, max_new_tokens=NEW_TOKENS, do_sample=False)
        new = ids[:, prompts["input_ids"].shape[1] :]
        return list(tokenizer.batch_decode(new, skip_special_tokens=True))

    with model.disable_adapter():
        before = generate()
    return [
        Answer(chat[-2]["content"], chat[-1]["content"], old, new)
        for chat, old, new in zip(chats, before, generate(), strict=True)
    ]
