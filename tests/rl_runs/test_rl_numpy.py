# SPDX-License-Identifier: Apache-2.0
"""The NumPy policy that the fault tests use is a real one: it learns, and PEFT agrees."""

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file
from shared.rl.rl_runs import lab, numpy_rl  # noqa: F401
from transformers import AutoModelForCausalLM, AutoTokenizer


@pytest.mark.slow(reason="a run of two ranks that checks a stand-in")
def test_the_policy_learns_on_two_ranks_and_peft_reads_what_it_learned(numpy_rl):  # noqa: F811
    run = numpy_rl.tiny("learn", 25, "--ranks", "2", "--lr", "0.03", "--val-data", "held_out.jsonl")
    run.expect_end("SUCCEEDED")
    rewards = [line["rl"]["reward"] for line in run.rounds()]
    assert rewards[0] < 0.65 and rewards[-1] > 0.9, rewards
    assert max(line["rl"]["mismatch"] for line in run.rounds()) < 1e-4

    base = AutoModelForCausalLM.from_pretrained(numpy_rl.lab.model)
    del base.model.layers[:]
    model, tokens = PeftModel.from_pretrained(base, run.output), torch.arange(320)[None]
    following = model(tokens).logits[0].softmax(-1)
    last = AutoTokenizer.from_pretrained(run.output).encode("Question 1?")[-1]
    assert sum(following.matrix_power(n)[last, :160].sum() for n in range(1, 7)) / 6 > 0.9

    done = numpy_rl.lab("rl", "export", "learn", "--source", "cut", "--out", "cut")
    assert done.returncode == 0, done.stderr
    for folder in (numpy_rl.lab.folder / "cut", run.export(len(rewards))):
        weights = [load_file(one / "adapter_model.safetensors") for one in (folder, run.output)]
        torch.testing.assert_close(*weights, atol=0, rtol=0)
