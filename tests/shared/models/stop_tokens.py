# SPDX-License-Identifier: Apache-2.0
"""A base model whose end-of-turn token was never trained."""

import subprocess
import sys

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

from shared.models.chat_fixtures import talk, write_rows
from shared.models.model_fixtures import make_family
from yeto.learner.base import open_base
from yeto.learner.model.stop_rows import untrained_ids

UNUSED = 30  # With its row frozen, the stop token cannot get more than 1 / 31.
FLAGS = "--device cpu --seq-len 64 --inner-lr 0.03 --warmup 0".split()


def make_untrained(folder, tied):
    make_family(folder, "llama", tie_word_embeddings=tied)
    model = AutoModelForCausalLM.from_pretrained(folder)
    stop = AutoTokenizer.from_pretrained(folder).convert_tokens_to_ids("<|im_end|>")
    assert untrained_ids(open_base(str(folder), fetch_weights=True), [stop]) == []
    model.lm_head.weight.data[150 : 150 + UNUSED] = model.lm_head.weight.data[stop].clone()
    model.bfloat16().save_pretrained(folder)
    rows = write_rows(folder.parent / "rows.jsonl", [talk(f"q{i}", "a") for i in range(8)])
    return folder, rows, stop


def stop_probability(base, adapter, merged):
    """By PEFT, whose logits the merged model must have too."""
    line = ["merge", f"--adapter={adapter}", f"--out={merged}", "--dtype=fp32"]
    subprocess.run([sys.executable, "-m", "yeto", *line], check=True)
    tokenizer = AutoTokenizer.from_pretrained(adapter)
    ids = tokenizer("<|im_start|>user\nq1<|im_end|>\n<|im_start|>assistant\na", return_tensors="pt")
    plain, whole = (
        AutoModelForCausalLM.from_pretrained(one, dtype="float32") for one in (base, merged)
    )
    assert whole.config.tie_word_embeddings == plain.config.tie_word_embeddings
    with torch.no_grad():
        logits = PeftModel.from_pretrained(plain, adapter)(ids.input_ids).logits
        torch.testing.assert_close(whole(ids.input_ids).logits, logits, rtol=1e-4, atol=1e-4)
    return float(logits[0, -1].softmax(-1)[tokenizer.convert_tokens_to_ids("<|im_end|>")])
