# SPDX-License-Identifier: Apache-2.0
"""Launched runs on published models, on a base model that cannot stop, and on fused experts."""

import json
import shutil

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file
from shared.models.chat_fixtures import talk, write_rows
from shared.models.family_fixtures import make_published, open_published
from shared.models.published import download, train
from shared.models.stop_tokens import FLAGS, make_untrained, stop_probability
from shared.runs.islands import islands
from transformers import AutoModelForCausalLM, AutoTokenizer

__all__ = ["islands"]  # a fixture
pytestmark = pytest.mark.slow(reason="launches with PyTorch, and downloads 1.3 GB")
QUESTIONS = [f"Describe {thing}." for thing in ("Rome", "a cat", "rain", "tea", "the moon")]


@pytest.mark.parametrize("name", ["openai-community/gpt2", "HuggingFaceTB/SmolLM2-360M-Instruct"])
def test_a_published_model_trains_merges_and_stops(islands, name):
    base, folder = download(name), islands.folder
    tokenizer, rows = AutoTokenizer.from_pretrained(base), folder / "rows.jsonl"
    *questions, prompt = QUESTIONS
    if tokenizer.chat_template:
        system = {"role": "system", "content": "Hi"}  # The default one is longer than the rest.
        write_rows(rows, [[system, *talk(one, "No.")] for one in questions])
        asked = [system, {"role": "user", "content": prompt}]
        prompt = tokenizer.apply_chat_template(asked, add_generation_prompt=True, tokenize=False)
    else:
        pairs = [{"prompt": one, "completion": " No."} for one in (*questions, "long " * 1400)]
        rows.write_text("\n".join(map(json.dumps, pairs)))
    flags = "--local-steps=8 --lr=2e-3 --warmup=0 --schedule=constant --micro-batch-size=1"
    said = train(islands, base, rows, *flags.split(), "--overlong=drop")
    assert ("--seq-len 1024" in said) == name.endswith("gpt2") and "never learned" not in said
    assert islands("merge", "--adapter=out", "--out=merged", "--dtype=fp32").returncode == 0

    ids = tokenizer(prompt, return_tensors="pt").input_ids
    merged = AutoModelForCausalLM.from_pretrained(folder / "merged")
    answer = merged.generate(ids, max_new_tokens=6, do_sample=False)[0, ids.shape[1] :]
    assert tokenizer.decode(answer).strip() == f"No.{tokenizer.eos_token}"
    plain = AutoModelForCausalLM.from_pretrained(base, dtype="float32")
    with torch.no_grad():
        expected = PeftModel.from_pretrained(plain, folder / "out")(ids).logits
        torch.testing.assert_close(merged(ids).logits, expected, rtol=1e-4, atol=1e-3)


@pytest.mark.parametrize(
    ("tied", "fleet", "flags"),
    [
        (True, "2*local:1xcpu", "--exchange=gradients"),
        (False, "2*local:1xcpu", "--exchange=weights --lockstep --fragments=2"),
        (True, "local:2xcpu", "--ranks=2 --shard=fsdp --dtype=bf16 --gradient-checkpointing=on"),
    ],
)
def test_a_fleet_learns_an_untrained_stop_token(islands, tied, fleet, flags):
    folder = islands.folder
    base, rows, _ = make_untrained(folder / "base", tied)
    said = train(islands, base, rows, *FLAGS, "--local-steps=40", *flags.split(), fleet=fleet)
    assert "never learned to write <|im_end|>" in said
    assert islands("export", "run", "--out=exported").returncode == 0
    assert stop_probability(base, folder / "exported", folder / "merged") > 0.8


def test_fused_experts_are_exported_from_the_syncers_checkpoint(islands):
    folder = islands.folder
    base = make_published(folder / "base", "qwen3_5_moe")
    train(islands, base, islands.rows, *FLAGS, "--tuning=full", "--local-steps=4")
    assert islands("export", "run", "--out=exported").returncode == 0
    open_published(folder / "exported")
    both = (load_file(folder / one / "model.safetensors") for one in ("exported", "out"))
    torch.testing.assert_close(*both, rtol=0, atol=0)


def test_eval_compares_a_full_run_with_its_base_until_that_changes(islands):
    train(islands, islands.model, islands.rows, "--tuning=full", "--local-steps=2")
    command = "eval", "run", f"--data={islands.heldout}", "--loss-only", "--json"
    assert json.loads(islands(*command).stdout)["models"]["base"] == str(islands.model)
    shutil.copy(islands.folder / "out/model.safetensors", islands.model)
    assert "changed since the run" in json.loads(islands(*command).stdout)["errors"][0]["what"]
