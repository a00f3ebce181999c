# SPDX-License-Identifier: Apache-2.0
"""Runs with a teacher. Transformers and PEFT compute the exact KL of what they deliver."""

import shutil

import pytest
import torch
from peft import PeftModel
from rl_runs import DECOUPLED, lab, numpy_rl, rl  # noqa: F401
from transformers import AutoModelForCausalLM, AutoTokenizer

slow = pytest.mark.slow(reason="a variant of another test")


def load(folder, layers):
    model = AutoModelForCausalLM.from_pretrained(folder)
    if not layers:  # As the NumPy policy.
        del model.model.layers[:]
    return model


def make_teacher(runs):
    """It avoids half of the vocabulary. Both models get a constant feature as a bias."""
    model = AutoModelForCausalLM.from_pretrained(runs.lab.model)
    model.config.tie_word_embeddings = False
    model.lm_head.weight = torch.nn.Parameter(model.lm_head.weight.detach().clone())
    model.model.embed_tokens.weight.data[:, 0] = 0.3
    model.lm_head.weight.data[160:, 1] = 0.3  # Through this, the layers can learn it too.
    model.save_pretrained(runs.lab.model)
    folder = shutil.copytree(runs.lab.model, runs.lab.folder / "wise")
    model.lm_head.weight.data[160:, 0] -= 0.4
    model.save_pretrained(folder)
    return folder


@torch.no_grad()
def exact_kl(student, teacher, tokenizer):
    """Per token, along the student's responses to the held-out prompts."""
    torch.manual_seed(0)
    found = []
    for number in range(200, 204):
        ids = torch.tensor([tokenizer.encode(f"Question {number}?")] * 8)
        for _ in range(6):
            own, theirs = (m(ids).logits[:, -1].log_softmax(-1) for m in (student, teacher))
            found.append((own.exp() * (own - theirs)).sum(-1))
            ids = torch.cat([ids, own.exp().multinomial(1)], 1)
    return torch.cat(found).mean().item()


@pytest.mark.parametrize("kind", ["numpy_rl", pytest.param("rl", marks=slow)])
def test_a_teacher_alone_lowers_the_held_out_kl(request, kind):
    runs, layers = request.getfixturevalue(kind), kind == "rl"
    teacher, base = make_teacher(runs), runs.lab.model
    run = runs.start(
        "distil", "--model", base, "--teacher", "wise", "--data", "prompts.jsonl", "--lr", 0.005,
        "--val-data", "held_out.jsonl", "--rl-eval-samples", 16, "--total-steps", 20,
        "--rollout-max-response-len", 6, "--rollout-max-prompt-len", 32,
    )  # fmt: skip
    run.expect_end("SUCCEEDED")
    students = load(base, layers), PeftModel.from_pretrained(load(base, layers), run.output)
    tokenizer = AutoTokenizer.from_pretrained(base)
    before, after = (exact_kl(one, load(teacher, layers), tokenizer) for one in students)
    first, *_, last = run.events("rl_eval")
    reported = [one["components"]["teacher/kl"] for one in (first, last)]
    print(f"exact KL {before:.3f} -> {after:.3f}, reported {reported}")
    assert after < before / 2 and reported == pytest.approx([before, after], abs=0.35)
    assert last["reward"] == pytest.approx(-reported[1]) and "pass_at_k" not in last


@slow
def test_a_killed_teacher_returns_and_a_changed_one_is_refused(numpy_rl):  # noqa: F811
    teacher = make_teacher(numpy_rl)
    run = numpy_rl.tiny(
        "both", 100000, "--teacher", teacher, *DECOUPLED, "--rl-mismatch=stop", reward="always"
    )
    run.await_round(3)
    run.kill(f"hf_server --model={teacher}")
    run.await_round(len(run.rounds()) + 12)
    assert numpy_rl.lab("stop-run", "both").returncode == 0
    run.expect_end("STOPPED")
    rounds = [line["rl"] for line in run.rounds()]
    assert "restarting after a failure: hf teacher 0" in run.logs()
    assert {(one["reward"], one["failed_episodes"]) for one in rounds} == {(1, 0)}
    assert rounds[-1]["components"]["teacher/kl"] < rounds[0]["components"]["teacher/kl"]
    assert max(one["mismatch"] for one in rounds) < 1e-4

    resume = ("launch", "--resume-run", "both", "--dry-run", "--teacher")
    done = numpy_rl.lab(*resume, str(teacher.rename(teacher.with_name("moved"))))
    assert done.returncode == 0, done.stderr
    assert "the teacher has changed" in numpy_rl.lab(*resume, str(numpy_rl.lab.model)).stderr
