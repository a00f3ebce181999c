# SPDX-License-Identifier: Apache-2.0
"""What GRPO learns from stale samples when its ratio is taken against the policy that sampled, and
when only truncated importance weights correct for the lag.

A tiny Llama starts with random guesses, and must count through 12 words in a cycle. The real
updater and native trainer train it on the samples of an earlier version. The task and its settings
were fixed after runs of only the second arm with seed 0. The seeds are the first three bytes of the
commit f57f5647."""

import sys
import tempfile
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from statistics import fmean

import numpy as np
import torch
from transformers import PreTrainedModel

from bench.figures import Figure
from yeto.rl.samples import Episode, Group, Sample, VersionSpan

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
from shared.rl import known_policy  # noqa: E402
from shared.rl.rl_trainer_fixtures import native, open_plain  # noqa: E402

SEEDS = (0xF5, 0x7F, 0x56)
WORDS, GROUP, TOKENS, ROUNDS, WINDOW = 12, 4, 8, 80, 10
FIRST_ID = 259  # The words follow the bytes and three special tokens.
RATE = 3e-4
STRESS = ((2, 3e-3), (8, 1e-3), (8, 3e-3))  # Lags in rounds, and rates.
# A loss function of the user gets the policy at the start of the round as π_old.
WEIGHTS_ONLY = ("--rl-loss-function", "yeto.rl.algorithms.loss:policy_loss")


@torch.no_grad()
def generate(model: PreTrainedModel, version: int) -> list[Group]:
    """A group for each first token. The reward is the share of tokens that count on rightly."""
    ids = FIRST_ID + torch.arange(WORDS).repeat_interleave(GROUP)[:, None]
    logprobs = torch.zeros(ids.shape)
    for _ in range(TOKENS):
        scores = model(input_ids=ids, use_cache=False, logits_to_keep=1).logits[:, -1]
        chosen = torch.multinomial(scores.softmax(-1), 1)
        ids = torch.cat([ids, chosen], 1)
        logprobs = torch.cat([logprobs, scores.log_softmax(-1).gather(1, chosen)], 1)
    rewards = (
        (ids[:, 1:] == FIRST_ID + (ids[:, :-1] - FIRST_ID + 1) % WORDS).float().mean(1).tolist()
    )
    mask, spans = np.arange(1 + TOKENS) > 0, [VersionSpan(1, 1 + TOKENS, version)]
    episodes = [
        Episode([Sample(row, mask, own, spans)], "stop", reward)
        for row, own, reward in zip(ids.int().numpy(), logprobs.numpy(), rewards, strict=True)
    ]
    return [Group(at, episodes[at * GROUP : (at + 1) * GROUP]) for at in range(WORDS)]


def train(seed: int, lag: int, rate: float, *flags: str) -> tuple[float, float]:
    """The final reward, and its largest fall from an earlier peak; both are means over WINDOW."""
    with tempfile.TemporaryDirectory(prefix="yeto-rl-") as folder:
        words = [f"<word{index:02}>" for index in range(WORDS)]
        table = dict.fromkeys(["", *words], dict.fromkeys(words, 1 / WORDS))
        known_policy.make(base := Path(folder), table)
        fixed = "--tuning=full", f"--seed={seed}", f"--rl-max-policy-age={lag}"
        ours = native(base, *fixed, *flags, stirred=False)
        engine = open_plain(base)
        waiting: deque[list[Group]] = deque(maxlen=lag + 1)
        rewards = []
        torch.manual_seed(seed)
        for version in range(ROUNDS):
            engine.load_state_dict(ours.weights())
            if version == 0:  # The first version generates the rounds that the engine is ahead.
                waiting.extend(generate(engine, 0) for _ in range(lag))
            waiting.append(generate(engine, version))
            rewards.append(fmean(e.reward or 0 for group in waiting[-1] for e in group.episodes))
            ours.updater.run(waiting[0], version, rate)
    means = np.convolve(rewards, np.ones(WINDOW) / WINDOW, "valid")
    return float(means[-1]), float((np.maximum.accumulate(means) - means).max())


def compare(lag: int, rate: float) -> np.ndarray:
    """The results of `train`, with the shape [arm, seed, 2]. The default is the first arm."""
    found = np.array([[train(s, lag, rate, *flags) for s in SEEDS] for flags in ((), WEIGHTS_ONLY)])
    for name, arm in zip(("default", "weights only"), found.round(3), strict=True):
        print(f"lag {lag}, rate {rate:g}, {name}: reward {arm[:, 0]}, fall {arm[:, 1]}", flush=True)
    return found


def figures() -> Iterator[str]:
    torch.set_num_threads(1)
    unit = "reward minus that with weights only"
    ours, theirs = compare(2, RATE).mean(1)
    yield Figure("rl/stale_score", unit, goal=-0.02).line([ours[0] - theirs[0]])
    ours, theirs = np.mean([compare(*one) for one in STRESS], axis=(0, 2))
    yield Figure("rl/stale_score_stress", unit).line([ours[0] - theirs[0]])
    yield Figure("rl/stale_fall_stress", "fall minus that with weights only").line(
        [ours[1] - theirs[1]]
    )
