# SPDX-License-Identifier: Apache-2.0
"""RL delivers the weights of a plain loop that trains the same responses.

From Yeto come the adapter's first values, the responses, and the round that trained each prompt.
"""

import json
from itertools import groupby
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import pytest
from shared.combinations import pairs, variant
from shared.models.chat_fixtures import make_model
from shared.rl.plain_round import PlainRound
from shared.rl.rl_trainer_fixtures import RESPONSE_MAX
from shared.training.plain_loop import PlainTrainer, rate_share, read_adapter
from shared.training.watched_learner import WatchedLearner
from transformers import AutoTokenizer

from yeto.rl import commands

PROMPTS = [f"{letter} is?" for letter in "ABCDEFGHIJKLMNOP"]
ROUNDS, PROMPTS_PER_ROUND = 4, 2
REWARDS = """
def low(completion_ids, **_):
    return [sum(1 - token / 320 for token in ids) / len(ids) for ids in completion_ids]

def odd(completion_ids, **_):
    return [sum(token % 2 for token in ids) / len(ids) for ids in completion_ids]
"""


class Case(NamedTuple):
    """The defaults are Yeto's."""

    precision: str = "fp32"
    dropout: float = 0.0  # RL turns it off.
    weighted: bool = False  # The two rewards.
    epochs: int = 1  # Over the responses of a round.
    schedule: str | None = None  # With a given rate, which has no warmup.
    resumed: bool = False
    algorithm: str = "grpo"

    def flags(self):
        values = {
            "dtype": self.precision != "fp32" and self.precision,
            "lora-dropout": self.dropout,
            "reward-weights": self.weighted and "0.5,2",
            "rl-update-epochs": self.epochs > 1 and self.epochs,
            "schedule": self.schedule,
            "lr": self.schedule and 0.001,
            "rl-algorithm": self.algorithm != "grpo" and self.algorithm,
        }
        return [f"--{name}={value}" for name, value in values.items() if value]

    def rate(self, version):
        if self.schedule:
            return 0.001 * rate_share(version, ROUNDS, self.schedule, warmup_steps=0)
        return 1e-5 * min(1, (version + 1) / 10)

    def reward(self, response):
        low, odd = (0.5, 2) if self.weighted else (1, 1)
        return float(np.mean(low * (1 - response / 320) + odd * (response % 2)))


BOTH = False, True
QUICK = [Case(resumed=True), Case("fp16", 0.25, True, 2, "cosine", False, "dapo")]
WIDE = pairs(
    ("fp32", "fp16", "bf16"), (0.0, 0.25), BOTH, (1, 2), (None, "cosine"), BOTH, ("grpo", "dapo")
)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The inputs, and in `adapter` the first values, which are the same in all kinds of job."""
    folder = tmp_path_factory.mktemp("inputs")
    make_model(folder / "model", "qwen3", num_hidden_layers=1)
    (folder / "rewards.py").write_text(REWARDS)
    rows = (json.dumps({"prompt": prompt, "completion": "!"}) + "\n" for prompt in PROMPTS)
    (folder / "prompts.jsonl").write_text("".join(rows))
    inputs = f"--model={folder}/model", f"--data={folder}/prompts.jsonl"
    WatchedLearner(()).run(*inputs, f"--out-dir={folder}", "--lr=0", "--max-steps=1")
    return folder


def read_groups(run, model, case):
    """The stored responses to each prompt, by its first token."""
    path = run / "samples.jsonl"
    flags = f"--run-dir={run}", "--run-id=run", f"--model={model}", f"--out={path}"
    assert commands.main(["samples", *flags]) == 0
    rows, groups = map(json.loads, path.read_text().splitlines()), {}
    for _, members in groupby(rows, lambda row: (row["segment"], row["position"])):
        episodes = []
        for row in members:
            arrays = {name: np.array(row[name]) for name in ("ids", "loss_mask", "logprobs")}
            arrays["loss_mask"] = arrays["loss_mask"].astype(bool)
            spans = [(one["begin"], one["end"], one["version"]) for one in row["versions"]]
            sample = SimpleNamespace(**arrays, versions=spans)
            reward = case.reward(sample.ids[sample.loss_mask])
            episodes.append(SimpleNamespace(samples=[sample], reward=reward))
        assert len(episodes) == 4
        groups.setdefault(row["ids"][0], SimpleNamespace(episodes=episodes))
    return groups


@pytest.mark.parametrize(
    "case",
    QUICK + [variant(Case(*values)) for values in WIDE if values not in QUICK],
    ids=lambda case: (
        ",".join([f[2:] for f in case.flags()] + ["resumed"] * case.resumed) or "plain"
    ),
)
def test_the_learner_delivers_the_weights_of_a_plain_loop(folder, tmp_path, case):
    markers = AutoTokenizer.from_pretrained(folder / "model")(PROMPTS).input_ids
    flags = [
        "--training-mode=rl", f"--model={folder}/model", f"--data={folder}/prompts.jsonl",
        *(f"--reward-function={folder}/rewards.py:{name}" for name in ("low", "odd")),
        f"--rl-rounds={ROUNDS}", f"--rollout-batch-size={PROMPTS_PER_ROUND}",
        "--n-samples-per-prompt=4", f"--rollout-max-response-len={RESPONSE_MAX}",
        "--rl-prompt-format=text", "--rl-keep-samples", f"--out-dir={tmp_path}", "--run-id=run",
        *case.flags(),
    ]  # fmt: skip
    learner = WatchedLearner(markers)
    if case.resumed:
        learner.run(*flags, stop_after=2 * case.epochs)
    learner.run(*flags)
    assert len(learner.steps) == ROUNDS * case.epochs

    stored, trained = read_groups(tmp_path, folder / "model", case), []
    trainer = PlainTrainer(folder / "model", read_adapter(folder / "adapter"), case.precision)
    for version in range(ROUNDS):
        rows = list(learner.steps[version * case.epochs])
        trained += rows
        groups = [stored[markers[row][0]] for row in rows]
        plain = PlainRound(trainer.model, trainer.base, groups, case.algorithm, 0, ())
        plain.begin(version)
        for _ in range(case.epochs):
            trainer.step(plain.loss(plain.episodes)[0], case.rate(version))
    assert len(set(trained)) == len(trained) == ROUNDS * PROMPTS_PER_ROUND
    trainer.expect_adapter(tmp_path / "adapter")
    trainer.expect_metrics(tmp_path / "metrics.jsonl", case.epochs)
