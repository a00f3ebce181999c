# SPDX-License-Identifier: Apache-2.0
"""A round on stale samples has the loss and gradient of the real TRL, which gets the sampling
policy as its old one. On fresh samples, both weight the tokens for the engine's errors."""

import os
import subprocess
from pathlib import Path

import pytest
import torch
from shared.engine_envs import LOOPBACK_ONLY, engine_python
from shared.models.model_fixtures import VOCABULARY, make_family
from shared.rl.rl_trainer_fixtures import (
    RESPONSE_MAX,
    SGD,
    distance,
    make_sample,
    native,
    open_plain,
    plain_pass,
)

from yeto.rl.samples import Episode, Group

pytestmark = pytest.mark.slow(reason="installs and runs TRL")

PROMPT, LENGTHS, REWARDS = [5, 6, 7], [8, 3, 5, 8, 2, 7, 6, 4], [1, 0, 0, 1, 0.5, 0, 1, 0]
# Each preset in the words of GRPOConfig. RLOO's loss is a sum over tokens, which TRL's GRPO has
# as dr_grpo with a length of 1.
PRESETS = {
    "grpo": {"loss_type": "grpo", "delta": 3.0},
    "dr_grpo": {"loss_type": "dr_grpo", "delta": 3.0, "max_completion_length": RESPONSE_MAX},
    "dapo": {"loss_type": "dapo", "delta": 3.0, "epsilon_high": 0.28},
    "rloo": {"loss_type": "dr_grpo", "delta": 3.0, "max_completion_length": 1},
    "gspo": {
        "loss_type": "grpo",
        "importance_sampling_level": "sequence",
        "epsilon": 3e-4,
        "epsilon_high": 4e-4,
    },
    "cispo": {"loss_type": "cispo", "epsilon_high": 1.28},
}
TRUNCATED = {
    "vllm_importance_sampling_mode": "token_truncate",
    "vllm_importance_sampling_clip_max": 2.0,
}
CASES = [*((name, 2) for name in PRESETS), ("grpo", 0), ("cispo", 0)]  # With the policy lag.


def sampled_batch(model):
    """A group of version 0, and the same as TRL's tensors."""
    torch.manual_seed(0)
    mask = torch.arange(max(LENGTHS)) < torch.tensor(LENGTHS)[:, None]
    ids, logprobs = torch.randint(VOCABULARY, mask.shape), torch.randn(mask.shape).round(decimals=1)
    episodes = []
    for row, (length, reward) in enumerate(zip(LENGTHS, REWARDS, strict=True)):
        tokens = PROMPT + ids[row, :length].tolist(), [0] * len(PROMPT) + [1] * length
        logprobs[row, :length] += plain_pass(model, make_sample(*tokens))[0].detach()
        episodes.append(Episode([make_sample(*tokens, logprobs[row, :length])], "stop", reward))
    prompts = torch.tensor([PROMPT] * len(LENGTHS))
    inputs = {"prompt_ids": prompts, "prompt_mask": torch.ones_like(prompts)}
    inputs |= {"completion_ids": ids, "completion_mask": mask.long()}
    return Group(0, episodes), inputs | {"num_items_in_batch": mask.sum()}, logprobs


def advantages_of(name):
    rewards = torch.tensor(REWARDS)
    scale = {"dr_grpo": 1, "rloo": 1 - 1 / len(REWARDS)}.get(name, rewards.std())
    return (rewards - rewards.mean()) / scale


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    folder = tmp_path_factory.mktemp("trl")
    base = make_family(folder / "base", "llama")
    group, inputs, logprobs = sampled_batch(open_plain(base))
    cases = {}
    for name, lag in CASES:
        key = "old_per_token_logps" if lag else "sampling_per_token_logps"
        own = {key: logprobs, "advantages": advantages_of(name)}
        cases[name, lag] = PRESETS[name] | TRUNCATED, inputs | own
    torch.save(cases, folder / "given.pt")
    script = Path(__file__).with_name("record_trl_losses.py")
    command = [*LOOPBACK_ONLY, engine_python("trl"), script, base]
    env = os.environ | {"HF_HOME": "hf"}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
    return base, group, torch.load(folder / "recorded.pt")


@pytest.mark.parametrize(("name", "lag"), CASES)
def test_loss_and_gradient_are_those_of_trl(recorded, name, lag):
    base, group, theirs = recorded
    loss, gradients = theirs[name, lag]
    ours = native(base, *SGD, "--tuning=full", f"--rl-algorithm={name}", stirred=False)
    start = ours.weights()
    report = ours.updater.run([group], lag, 1.0)
    assert report.loss == pytest.approx(loss, rel=1e-4)
    assert (report.clip_fraction > 0.1) == bool(lag)
    expected = {key: value - gradients[key] for key, value in start.items()}
    assert distance(ours.weights(), expected, start) < 1e-4
