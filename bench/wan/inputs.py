# SPDX-License-Identifier: Apache-2.0
"""A Llama that has learned English prose, rows of Python code to tune it on, and the judge."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import torch
from peft import LoraConfig, PeftModel, get_peft_model
from shared.models.chat_fixtures import make_model
from transformers import AutoModelForCausalLM, AutoTokenizer

from bench.convergence import corpus
from bench.wan.scenario import ROW_TOKENS

DEFAULT_RANK = 16
PRETRAINING_STEPS = 1500
PRETRAINING_ROWS = 8
PRETRAINING_RATE = 3e-3
HELD_OUT_ROWS = 2048
TINY, WIDE = (160, 1), (512, 4)  # Width and layers.


def make_llama(folder: Path, width: int, layers: int) -> Path:
    make_model(
        folder, vocab_size=corpus.VOCABULARY, hidden_size=width, intermediate_size=3 * width,
        num_hidden_layers=layers, head_dim=width // 4, num_key_value_heads=4,
        tie_word_embeddings=False,
    )  # fmt: skip
    tokenizer = AutoTokenizer.from_pretrained(
        folder
    )  # Rows are token ids, so only its size matters.
    tokenizer.add_tokens([f"<{index}>" for index in range(len(tokenizer), corpus.VOCABULARY)])
    tokenizer.save_pretrained(folder)
    return folder


def trained_parameters(model: Path, tuning: str, rank: int) -> int:
    base = AutoModelForCausalLM.from_pretrained(model)
    if tuning == "full":
        return base.num_parameters()
    adapted = get_peft_model(base, LoraConfig(r=rank, target_modules="all-linear"))
    return adapted.get_nb_trainable_parameters()[0]


def as_rows(tokens: torch.Tensor) -> torch.Tensor:
    """[rows, ROW_TOKENS], shuffled."""
    rows = tokens[: len(tokens) // ROW_TOKENS * ROW_TOKENS].view(-1, ROW_TOKENS)
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]


def write_rows(file: Path, rows: torch.Tensor, count: int) -> None:
    if count > len(rows):
        raise ValueError(f"{count} rows are needed, but the text has {len(rows)}")
    file.write_text("".join(json.dumps({"input_ids": row}) + "\n" for row in rows[:count].tolist()))


def pretrain(folder: Path, rows: torch.Tensor) -> None:
    model = AutoModelForCausalLM.from_pretrained(folder).train()
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, PRETRAINING_RATE, PRETRAINING_STEPS)
    for _ in range(PRETRAINING_STEPS):
        batch = rows[torch.randint(len(rows), (PRETRAINING_ROWS,))]
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    model.save_pretrained(folder)


class Inputs:
    """The models are kept in `cache`."""

    def __init__(self, cache: Path) -> None:
        text = corpus.load_cached(cache)
        self._rows = as_rows(text.code)
        self._held_out = as_rows(text.held_out)[:HELD_OUT_ROWS]
        settings = (*TINY, *WIDE, PRETRAINING_STEPS, PRETRAINING_ROWS, PRETRAINING_RATE)
        folder = cache / "-".join(map(str, (*settings, text.sha256[:12], "models")))
        self.model, self.wide_model = folder / "tiny", folder / "wide"
        if not folder.exists():
            draft = cache / "draft"
            shutil.rmtree(draft, ignore_errors=True)
            make_llama(draft / "wide", *WIDE)
            pretrain(make_llama(draft / "tiny", *TINY), as_rows(text.prose))
            draft.rename(folder)

    def write_rows(self, file: Path, count: int) -> None:
        write_rows(file, self._rows, count)

    @torch.no_grad()
    def held_out_loss(self, result: Path) -> float:
        """`result` is a model, or an adapter of `self.model`."""
        is_adapter = (result / "adapter_config.json").exists()
        base = AutoModelForCausalLM.from_pretrained(self.model if is_adapter else result)
        model = PeftModel.from_pretrained(base, result) if is_adapter else base
        losses = [model(rows, labels=rows).loss for rows in self._held_out.split(64)]
        return float(torch.stack(losses).mean())
