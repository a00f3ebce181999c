# SPDX-License-Identifier: Apache-2.0
"""The held-out score of the sums task: the mean probability of the right digits.

    python examples/rl/sums_score.py MODEL [ADAPTER ...]

It uses Transformers and PEFT alone, and has no sampling noise.
"""

import json
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

HELD_OUT = Path(__file__).with_name("sums_heldout.jsonl")


@torch.no_grad()
def score(model: Any, tokenizer: Any) -> float:
    rows = [json.loads(line) for line in HELD_OUT.read_text().splitlines()]
    tokenizer.padding_side = "right"
    batch = tokenizer([r["prompt"] + r["answer"] for r in rows], padding=True, return_tensors="pt")
    logprobs = model(**batch).logits[:, :-1].log_softmax(-1)
    chosen = logprobs.gather(-1, batch.input_ids[:, 1:, None])[..., 0] * batch.attention_mask[:, 1:]
    starts = [len(tokenizer(row["prompt"]).input_ids) - 1 for row in rows]
    return fmean(float(row[start:].sum().exp()) for row, start in zip(chosen, starts, strict=True))


def scores(base: Path | str, adapters: Iterable[Path | str]) -> Iterator[float]:
    """The score of the base model, and then of each adapter."""
    tokenizer = AutoTokenizer.from_pretrained(base)
    model: Any = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    yield score(model, tokenizer)
    for adapter in adapters:
        adapted = PeftModel.from_pretrained(model, adapter)
        yield score(adapted, tokenizer)
        model = adapted.unload()


if __name__ == "__main__":
    for name, value in zip(sys.argv[1:], scores(sys.argv[1], sys.argv[2:]), strict=True):
        print(f"{value:.3f}  {name}")
