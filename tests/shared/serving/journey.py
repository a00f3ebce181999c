# SPDX-License-Identifier: Apache-2.0
"""SmolLM2-135M with default flags: SFT, DPO from its result, a merge, and every program."""

import json
from collections.abc import Callable
from functools import cached_property
from pathlib import Path

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

from shared.paths import ROOT
from shared.serving.programs import (
    PROGRAMS,
    Reply,
    Served,
    merge,
    ollama_import,
    train,
    transformers5,
)

EXAMPLES = ROOT / "examples"
ACCURACY_KEPT = 0.97
DPO_GAIN_KEPT = 0.95
# Each program with the merged model and with the adapter. PEFT in Transformers 5 is the reference.
WAYS = [(program, "merged") for program in (*PROGRAMS, ollama_import)]
WAYS += [(program, "adapter") for program in PROGRAMS if program is not transformers5]


def _rows(name: str) -> list[dict]:
    return [json.loads(line) for line in (EXAMPLES / name).read_text().splitlines()]


class Journey:
    """Each step runs when it is first needed."""

    def __init__(self, base: Path, folder: Path) -> None:
        self.base = base
        self.folder = folder
        conversations = [row["messages"] for row in _rows("data/routing_heldout.jsonl")]
        self.questions = [messages[:-1] for messages in conversations]
        self.labels = [messages[-1]["content"] for messages in conversations]

    @cached_property
    def adapter(self) -> Served:
        sft = train(self.base, EXAMPLES / "data/routing.jsonl", self.folder / "sft")
        return Served(self.base, adapter=self._train_dpo("dpo", f"--branch-from={sft}"))

    @cached_property
    def merged(self) -> Served:
        out = self.folder / "merged"
        return Served(out, merge(self.adapter.adapter, out, "--gguf=q8_0")["gguf"])

    @cached_property
    def reference(self) -> list[Reply]:
        return self.ask(transformers5, "adapter")

    def ask(self, program: Callable[..., list[Reply]], result: str) -> list[Reply]:
        return program(getattr(self, result), self.questions)

    def accuracy(self, replies: list[Reply]) -> float:
        pairs = zip(replies, self.labels, strict=True)
        return sum(reply.stopped and reply.text == label for reply, label in pairs) / len(replies)

    def dpo_gains(self) -> dict[str, float]:
        """The rise of the held-out margin with the adapter, and after each kind of merge.

        This DPO run starts from the base model. After SFT, the larger update of SFT would hide a
        loss to rounding."""
        adapter = self._train_dpo("dpo-alone")
        margins = {"adapter": _margin(self.base, adapter)}
        for name, flags in {"default": [], "nearest": ["--rounding=nearest"]}.items():
            merge(adapter, self.folder / name, *flags)
            margins[name] = _margin(self.folder / name)
        before = _margin(self.base)
        return {name: margin - before for name, margin in margins.items()}

    def _train_dpo(self, name: str, *flags: str) -> Path:
        pairs = EXAMPLES / "preference/pairs.jsonl"
        return train(self.base, pairs, self.folder / name, "--training-mode=dpo", *flags)


@torch.no_grad()
def _margin(folder: Path, adapter: Path | None = None) -> float:
    """The mean of log p(chosen) - log p(rejected) over the held-out pairs, in float32."""
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    if adapter:
        model = PeftModel.from_pretrained(model, adapter)

    def logprob(row: dict, side: str) -> float:
        messages = [
            {"role": "system", "content": row["system"]},
            {"role": "user", "content": row["instruction"]},
        ]
        prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]
        answer = tokenizer.encode(row[side] + tokenizer.eos_token)
        logits = model(torch.tensor([prompt + answer[:-1]]), logits_to_keep=len(answer)).logits[0]
        return float(logits.log_softmax(-1)[range(len(answer)), answer].sum())

    rows = _rows("preference/pairs_heldout.jsonl")
    return sum(logprob(row, "chosen") - logprob(row, "rejected") for row in rows) / len(rows)
