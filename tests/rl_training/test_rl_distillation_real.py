# SPDX-License-Identifier: Apache-2.0
"""SmolLM2-360M teaches SmolLM2-135M. Transformers and PEFT compute the KL of the result."""

import json

import pytest
import torch
from peft import PeftModel
from shared.models.published import download
from shared.rl.rl_runs import EXAMPLE, lab, rl  # noqa: F401
from transformers import AutoModelForCausalLM, AutoTokenizer

STUDENT, TEACHER = (f"HuggingFaceTB/SmolLM2-{size}-Instruct" for size in ("135M", "360M"))
HELD_OUT = EXAMPLE / "sums_heldout.jsonl"
ROUNDS, TOKENS = 10, 6


@torch.no_grad()
def exact_kl(student, teacher, prompts):
    """Over the whole vocabulary, per token of the student's responses."""
    torch.manual_seed(0)
    made = student.generate(
        **prompts, max_new_tokens=TOKENS, do_sample=True, top_k=0, output_logits=True,
        return_dict_in_generate=True,
    )  # fmt: skip
    own = torch.stack(made.logits, 1).log_softmax(-1)
    theirs = teacher(made.sequences[:, :-1], logits_to_keep=TOKENS).logits.log_softmax(-1)
    running = made.sequences[:, -TOKENS - 1 : -1] != student.config.eos_token_id
    return (own.exp() * (own - theirs)).sum(-1)[running].mean().item()


@pytest.mark.release(reason="downloads 1 GB, and trains a real model for minutes")
def test_a_larger_model_lowers_the_held_out_kl(rl):  # noqa: F811
    folders = download(STUDENT), download(TEACHER)
    rl.lab.env["HF_HUB_OFFLINE"] = "1"  # The lab has no network.
    run = rl.start(
        "distil", "--model", STUDENT, "--teacher", TEACHER, "--data", EXAMPLE / "sums.jsonl",
        "--val-data", HELD_OUT, "--rl-eval-samples", 2, "--total-steps", ROUNDS, "--lr", 2e-4,
        "--rollout-max-response-len", TOKENS, "--rollout-max-prompt-len", 32, group=(16, 1),
    )  # fmt: skip
    for number in range(ROUNDS):
        run.await_round(number + 1)
    run.expect_end("SUCCEEDED")

    student, teacher = (AutoModelForCausalLM.from_pretrained(one).float() for one in folders)
    texts = [json.loads(line)["prompt"] for line in HELD_OUT.read_text().splitlines()]
    prompts = AutoTokenizer.from_pretrained(folders[0])(texts, return_tensors="pt")
    before = exact_kl(student, teacher, prompts)
    after = exact_kl(PeftModel.from_pretrained(student, run.output), teacher, prompts)
    first, *_, last = (one["components"]["teacher/kl"] for one in run.events("rl_eval"))
    print(f"exact KL {before:.3f} -> {after:.3f}, reported {first:.3f} -> {last:.3f}")
    assert after < 0.8 * before and last < first
