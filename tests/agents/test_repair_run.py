# SPDX-License-Identifier: Apache-2.0
"""A real RL run of examples/rl/repair in Claude Code, judged by Transformers and PEFT.

A tiny model has memorized a session in which the repair is right half of the time.
"""

import json
import os
import subprocess

import pytest
import torch
from peft import PeftModel
from shared.agents import repair
from shared.agents.tiny import compact_tokenizer, write_model
from shared.engine_envs import LOOPBACK_ONLY, install
from shared.rl.rl_agent_fixtures import WordEngine, make_chat
from shared.runs.lab import kill_all
from transformers import AutoModelForCausalLM

from yeto.rl.prompts.chat import ChatTokenizer

# Random attention over a whole prompt is too blurred to tell the turns apart.
SHORT_ATTENTION = dict(use_sliding_window=True, sliding_window=32, max_window_layers=0)


def session(chat, sign):
    """The sample of an episode that writes `middle - 1`, which is right, or `middle * 1`."""
    call = repair.run("claude", f"sed -i 's/middle + 1/middle {sign} 1/' program.py")
    engine = WordEngine(chat, [repair.as_json(call), "Done.<|im_end|>"])
    (sample,) = repair.play("claude", chat, engine, "--rollout-max-prompt-len=100000").samples
    return sample


def logprob(model, sample):
    """Of all generated tokens."""
    ids, mask = torch.tensor(sample.ids).long(), torch.tensor(sample.loss_mask)
    start = int(mask.nonzero()[0]) - 100  # The window reaches no further back.
    ids, mask = ids[start:], mask[start:]
    logits = model(ids[None, :-1]).logits[0]
    return -torch.nn.functional.cross_entropy(logits[mask[1:]], ids[mask], reduction="sum")


def write_undecided_model(folder):
    """Returns its right and its wrong session."""
    chat = make_chat("qwen")
    lines = chat.tokenizer.backend.decode(session(chat, "-").ids.tolist()).splitlines()
    write_model(folder, compact_tokenizer([lines], long_text=150), **SHORT_ATTENTION)
    samples = [session(ChatTokenizer(folder), sign) for sign in "-*"]
    model = AutoModelForCausalLM.from_pretrained(folder)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
    for _ in range(200):
        optimizer.zero_grad()
        sum(-logprob(model, one) for one in samples).backward()
        optimizer.step()
    model.save_pretrained(folder)
    return samples


@pytest.mark.slow(reason="a run with about 50 sessions of the real client")
@pytest.mark.timeout(1800)
def test_a_run_in_claude_code_makes_the_right_repair_more_likely(tmp_path, request):
    base, home = tmp_path / "base", tmp_path / "home"
    request.addfinalizer(lambda: kill_all(f"YETO_HOME={home}"))
    right, wrong = write_undecided_model(base)
    (tmp_path / "task.jsonl").write_text(json.dumps(repair.TASK))
    launch = f"""{os.environ["YETO_BIN"]} launch --training-mode rl --model {base} --gpu local:1xcpu
        --data task.jsonl --reward-function code --output repairer --wait
        --custom-agent-function-path {repair.EXAMPLE}/agent.py:claude
        --total-steps 4 --rollout-batch-size 1 --lr 1e-3"""
    env = dict(os.environ, YETO_HOME=str(home), PYTHONPATH=str(install("agents")))
    done = subprocess.run(
        [*LOOPBACK_ONLY, *launch.split()], cwd=tmp_path, env=env, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr

    def odds(model):
        return (logprob(model, right) - logprob(model, wrong)).exp().item()

    model = AutoModelForCausalLM.from_pretrained(base)
    assert odds(model) == pytest.approx(1, abs=0.3)
    assert odds(PeftModel.from_pretrained(model, tmp_path / "repairer")) > 2
