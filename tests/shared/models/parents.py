# SPDX-License-Identifier: Apache-2.0
"""Random adapters of many kinds, made by PEFT alone, and what PEFT computes with them."""

import json
import random
import warnings
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file
from transformers import AutoTokenizer

from shared.models.chat_fixtures import CHATML, talk, write_rows
from shared.models.family_fixtures import open_published
from shared.models.model_fixtures import VOCABULARY, make_family

WEIGHTS = "adapter_model.safetensors"
TEMPLATE = "Rules: {{ tone | default('dry') }}\n" + CHATML
CHAT = talk("say <new0> please", "zzz")
NEW_TOKENS = [VOCABULARY, VOCABULARY + 1]
_PROJECTIONS = [f"{name}_proj" for name in ("q", "k", "v", "o", "gate", "up", "down")]
_TABLES = ["embed_tokens", "lm_head"]
_EXPERTS = ["mlp.experts.gate_up_proj", "mlp.experts.down_proj"]


@dataclass(frozen=True)
class Kind:
    config: dict = field(default_factory=dict)
    family: str = "llama"
    new_tokens: bool = False


KINDS = {
    "plain": Kind(),
    "rslora": Kind({"use_rslora": True}),
    "dora": Kind({"use_dora": True, "layers_to_transform": [1]}),
    "one_block": Kind({"layers_to_transform": [0]}),
    "pattern": Kind({"target_modules": r".*\.1\..*(q|down)_proj"}),
    "absent_target": Kind({"target_modules": ["q_proj", "fc1"]}),
    "biases": Kind({"bias": "all"}, "qwen2"),
    "norms": Kind({"modules_to_save": ["input_layernorm"]}),
    "rows": Kind({"trainable_token_indices": [41, 6]}),
    "head_rows": Kind({"trainable_token_indices": {"lm_head": [41]}}),
    "new_rows": Kind({"trainable_token_indices": NEW_TOKENS}, new_tokens=True),
    "head_copy": Kind({"modules_to_save": ["lm_head"]}),
    "new_tables": Kind({"modules_to_save": _TABLES}, new_tokens=True),
    "shared_table": Kind({"modules_to_save": ["embed_tokens"], "ensure_weight_tying": True}),
    "table_lora": Kind({"target_modules": ["v_proj", *_TABLES]}),
    "experts": Kind({"target_modules": ["q_proj"], "target_parameters": _EXPERTS}, "qwen3_moe"),
    "gpt2": Kind({"target_modules": ["c_attn"], "modules_to_save": ["wte", "ln_f"]}, "gpt2"),
}


def make_parent(folder: Path, kind: str, seed: int) -> tuple[Path, Path]:
    """A base model and its adapter, which has its own template. An odd seed ties the head."""
    draw, settings = random.Random(f"{kind} {seed}"), KINDS[kind]
    base = make_family(folder / "base", settings.family, seed, tie_word_embeddings=seed % 2 == 1)
    model, tokenizer = open_published(base), AutoTokenizer.from_pretrained(base)
    if seed % 4 < 2:
        (base / "model.safetensors").unlink()
        model.save_pretrained(base, max_shard_size="40KB")
    tokenizer.chat_template = TEMPLATE
    if settings.new_tokens:
        tokenizer.add_tokens([f"<fill{i}>" for i in range(VOCABULARY - len(tokenizer))])
        tokenizer.add_tokens(["<new0>", "<new1>"])
        model.resize_token_embeddings(len(tokenizer), 8, mean_resizing=False)
    config = {
        "r": 4,
        "lora_alpha": draw.choice([3, 8, 12]),
        "target_modules": draw.sample(_PROJECTIONS, draw.randint(1, 7)),
    }
    save_random_adapter(model, config | settings.config, folder / "parent")
    tokenizer.save_pretrained(folder / "parent")
    return base, folder / "parent"


def save_random_adapter(model, config: dict, folder: Path) -> None:
    with warnings.catch_warnings(action="ignore"), torch.no_grad():
        adapted = get_peft_model(model, LoraConfig(**config))
        for parameter in adapted.parameters():
            if parameter.requires_grad:
                parameter.add_(0.1 * torch.randn_like(parameter))
        adapted.save_pretrained(folder)


def open_with_peft(base: Path, adapter: Path):
    model = open_published(base)
    for name, tensor in load_file(adapter / WEIGHTS).items():
        if "embed_tokens" in name and name.endswith("weight"):
            model.resize_token_embeddings(len(tensor), mean_resizing=False)
    with warnings.catch_warnings(action="ignore"):
        return PeftModel.from_pretrained(model, adapter).eval().requires_grad_(False)


def chat_ids(adapter: Path) -> torch.Tensor:
    """`CHAT` by the adapter's tokenizer. The last four tokens are the answer."""
    tokenizer = AutoTokenizer.from_pretrained(adapter)
    text = tokenizer.apply_chat_template(CHAT, tokenize=False).rstrip()
    return tokenizer(text, return_tensors="pt").input_ids


def peft_loss(base: Path, adapter: Path):
    ids = chat_ids(adapter)
    logits = open_with_peft(base, adapter)(ids).logits[0, -5:-1]
    return pytest.approx(float(torch.nn.functional.cross_entropy(logits, ids[0, -4:])), abs=3e-5)


def data_flags(folder: Path) -> list[str]:
    rows = write_rows(folder / "rows.jsonl", [talk(f"q{i} <new0>", "zzz") for i in range(8)])
    heldout = write_rows(folder / "heldout.jsonl", [CHAT])
    return [f"--data={rows}", f"--val-data={heldout}", "--seq-len=128"]


def learner_flags(base: Path, out: Path) -> list[str]:
    steps = ["--device=cpu", "--local-steps=2", "--lr=0.01", "--warmup=0"]
    return [f"--model={base}", *data_flags(out.parent), *steps, f"--out-dir={out}"]


def heldout_losses(island: Path) -> dict[str, float]:
    """`island` may be the folder of all islands, since another one may evaluate at the end."""
    files = sorted(island.rglob("metrics.jsonl"))
    events = (json.loads(line) for file in files for line in file.read_text().splitlines())
    return {one["when"]: one["loss"] for one in events if one.get("event") == "eval"}


def expect_continued(base: Path, parent: Path, island: Path, result: Path | None = None) -> None:
    """The island began as the parent, and its result is what it ended as."""
    losses, result = heldout_losses(island), result or island / "adapter"
    assert losses["before"] == peft_loss(base, parent)
    assert losses["after"] == peft_loss(base, result)
    assert losses["after"] != peft_loss(base, parent)
    assert torch.equal(chat_ids(result), chat_ids(parent))
