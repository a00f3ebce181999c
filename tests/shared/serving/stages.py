# SPDX-License-Identifier: Apache-2.0
"""Adapters of one base that were trained in different forms, and what PEFT makes of them."""

import json
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

from shared.models.chat_fixtures import make_model, talk

SYSTEM = "Be kind."
TOKENS = 6


@dataclass
class Stage:
    folder: Path
    model: Any
    tokenizer: Any
    is_plain: bool = False
    system: str | None = None

    def prompt(self, text):
        if self.is_plain:
            return self.tokenizer.encode(text)
        messages = talk(text, system=self.system)
        return self.tokenizer.apply_chat_template(messages, add_generation_prompt=True).input_ids

    def generate(self, text):
        ids = torch.tensor([self.prompt(text)])
        new = self.model.generate(input_ids=ids, max_new_tokens=TOKENS, do_sample=False)
        return new[0, ids.shape[1] :].tolist()

    def answer(self, text):
        return self.tokenizer.decode(self.generate(text)).removesuffix("<|im_end|>")

    @torch.no_grad()
    def losses(self, text, answer):
        wanted = self.tokenizer.encode(answer + "<|im_end|>")
        logits = self.model(torch.tensor([self.prompt(text) + wanted])).logits
        return -logits[0, -len(wanted) - 1 : -1].log_softmax(-1)[range(len(wanted)), wanted]


def write_manifest(folder, **fields):
    contents = {path.name: path.read_bytes() for path in folder.glob("adapter_*")}
    files = {k: {"bytes": len(v), "sha256": sha256(v).hexdigest()} for k, v in contents.items()}
    manifest = {"schema": "yeto.manifest/1", "kind": "adapter", "files": files, **fields}
    (folder / "yeto_manifest.json").write_text(json.dumps(manifest))


def make_base(folder, shape="smollm2"):
    sizes = dict(hidden_size=64, head_dim=32, intermediate_size=64, max_position_embeddings=900)
    base = make_model(folder, shape, initializer_range=0.2, **sizes)
    model, tokenizer = (
        AutoModelForCausalLM.from_pretrained(base),
        AutoTokenizer.from_pretrained(base),
    )
    return Stage(base, model, tokenizer)


def make_adapter(base, folder, seed, manifest=None, **lora):
    torch.manual_seed(seed)
    lora = dict(r=4, target_modules="all-linear", init_lora_weights=False) | lora
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(base.folder), LoraConfig(**lora))
    model.save_pretrained(folder)
    if manifest:
        write_manifest(folder, **manifest)
    return Stage(folder, model, base.tokenizer)


def make_stages(folder):
    """By name. The first adapter has the lowest rank and the fewest layers."""
    base = make_base(folder / "base")
    own = make_adapter(base, folder / "own", 1, target_modules=[f"{x}_proj" for x in "qkvo"])
    own.tokenizer = AutoTokenizer.from_pretrained(base.folder)
    own.tokenizer.chat_template = "Another start. " + own.tokenizer.chat_template
    own.tokenizer.save_pretrained(own.folder)
    text = {"prompt_format": "text"}
    plain = make_adapter(base, folder / "plain", 2, {"recipe": text, "data": [text]})
    kind = make_adapter(base, folder / "kind", 3, {"data": [{"system_prompt": SYSTEM}]}, r=16)
    plain.is_plain, kind.system = True, SYSTEM
    return {"base": base, "own": own, "plain": plain, "kind": kind}
