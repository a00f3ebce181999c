# SPDX-License-Identifier: Apache-2.0
"""Yeto trains a GRPO file, and the real TRL trains the same file on the same responses."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest
from safetensors.torch import load_file
from shared.engine_envs import LOOPBACK_ONLY, engine_python
from shared.models.chat_fixtures import make_model
from shared.rl.rl_prompt_fixtures import write_jsonl
from shared.runs.islands import islands

from yeto.rl.algorithms.advantages import group_advantages
from yeto.rl.algorithms.spec import AlgorithmSpec

__all__ = ["islands"]  # a fixture
GROUP, RATE = 4, 1e-3
# Each step has both prompts, so their order does not matter.
CONFIG = f"""
model_name_or_path: model
datasets: [{{path: json, data_files: prompts.jsonl}}]
reward_funcs: [mine.vowels, accuracy_reward, mine.short]
reward_weights: [0.5, 2, 3]
num_generations: {GROUP}
per_device_train_batch_size: 2
gradient_accumulation_steps: 4
max_completion_length: 24
temperature: 0.8
learning_rate: {RATE}
lr_scheduler_type: constant
logging_steps: 1
bf16: false
use_cpu: true
output_dir: theirs
"""
REWARDS = """
def short(completions, **_):
    return [-len(one[0]["content"]) / 10 for one in completions]

def vowels(completions, **_):
    return [float(sum(map(one[0]["content"].count, "aeiou"))) for one in completions]
"""


def weights(folder):
    (file,) = folder.glob("*.safetensors")
    return load_file(file)


def read_lines(path):
    return list(map(json.loads, path.read_text().splitlines()))


def train_here(islands):
    """The samples, in the order of their steps and groups, and each step's gradient norm."""
    rewards = ["--reward-function=mine.py:short", "--reward-function=mine.py:vowels"]
    flags = ["--gpu=local:1xcpu", "--output=ours", "--name=ours", "--rl-keep-samples", "--wait"]
    for command in (
        ["launch", "--config=run.yaml", *rewards, *flags],
        ["rl", "samples", "ours", "--out=samples.jsonl"],
    ):
        done = islands(*command)
        assert done.returncode == 0, done.stdout + done.stderr
    samples = sorted(read_lines(islands.folder / "samples.jsonl"), key=lambda one: one["position"])
    metrics = read_lines(islands.home / "runs/ours/islands/0/metrics.jsonl")
    return samples, [line["grad_norm"] for line in metrics if line.get("grad_norm")]


def train_there(folder, responses):
    steps = [responses[at : at + 2 * GROUP] for at in range(0, len(responses), 2 * GROUP)]
    (folder / "given.json").write_text(json.dumps(steps))
    command = [*LOOPBACK_ONLY, engine_python("trl"), Path(__file__).with_name("record_grpo.py")]
    env = os.environ | {"HF_HOME": "hf"}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
    return json.loads((folder / "recorded.json").read_text())


@pytest.mark.slow(reason="installs and runs TRL")
@pytest.mark.parametrize(
    "keys",
    # The KL penalty has a gradient only from the second step on.
    ["max_steps: 1\nuse_peft: true\nlora_dropout: 0", "max_steps: 2\nbeta: 0.5"],
    ids=["lora", "full-with-kl"],
)
def test_rewards_advantages_tensors_and_updates_are_those_of_trl(islands, keys):
    folder = islands.folder
    shutil.rmtree(islands.model)
    make_model(islands.model, "qwen3", max_position_embeddings=4096, initializer_range=0.2)
    rows = [
        {"prompt": [{"role": "user", "content": f"What is {n}+1?"}], "solution": f"${n + 1}$"}
        for n in (1, 25)
    ]
    write_jsonl(folder / "prompts.jsonl", rows)
    (folder / "mine.py").write_text(REWARDS)
    (folder / "run.yaml").write_text(CONFIG + keys)
    islands.use_torch()

    samples, grad_norms = train_here(islands)
    starts = [one["loss_mask"].index(1) for one in samples]
    responses = [[one["ids"][:n], one["ids"][n:]] for one, n in zip(samples, starts, strict=True)]
    theirs = train_there(folder, responses)

    order = [responses.index(one) for one in theirs["responses"]]
    rewards = np.array([one["reward"] for one in samples])
    groups = rewards.reshape(-1, GROUP)
    advantages = np.concatenate([group_advantages(AlgorithmSpec(), one) for one in groups])
    assert len(order) == len(samples) and groups.std(axis=1).all()
    assert rewards[order] == pytest.approx(theirs["rewards"], abs=1e-5)
    assert advantages[order] == pytest.approx(theirs["advantages"], abs=1e-3)
    assert grad_norms == pytest.approx(theirs["grad_norms"], rel=1e-3)

    ours, trained, start = map(weights, (folder / "ours", folder / "theirs", islands.model))
    assert {name: list(value.shape) for name, value in ours.items()} == theirs["tensors"]
    for name, value in ours.items():
        assert (trained[name] - start.get(name, 0)).abs().max() > RATE / 2, name
        # Adam magnifies the rounding of the few gradients that are almost zero.
        assert ((value - trained[name]).abs() > RATE / 100).float().mean() < 0.01, name
