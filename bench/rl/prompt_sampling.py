# SPDX-License-Identifier: Apache-2.0
"""The tokens that `yeto launch` generates until a fixed held-out score, over those with uniform
prompt sampling.

A tiny Llama must learn which of four answers belongs to each of 64 words. It already knows the
answer to the other half of the prompts. The settings were fixed before the first run."""

import json
import random
import sys
import tempfile
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

from bench.figures import Figure
from bench.rl.arms import YETO, reported, run
from yeto.report.records import read_metrics

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
from shared.rl import known_policy  # noqa: E402

SEEDS = (0, 1, 2)
WORDS = 64
ANSWERS = ("north", "east", "south", "west")
TARGET = 0.9  # The accuracy on the prompts that are not trivial. It starts at 0.25.
REWARD = "def score(sample):\n    return float(sample.response == sample.columns['answer'])\n"


def make_task(folder: Path) -> None:
    chance = random.Random(0)
    facts = {f"<word{index}>": chance.choice(ANSWERS) for index in range(WORDS)}
    table = {word: dict.fromkeys(ANSWERS, 1 / len(ANSWERS)) for word in facts}
    table |= {"<known>": {"yes": 1}, "": {known_policy.END: 1}}
    known_policy.make(folder / "model", table)
    trivial = [("<known>", "yes")] * WORDS
    for name, pairs in (("train", [*facts.items(), *trivial]), ("test", [*facts.items()])):
        with (folder / f"{name}.jsonl").open("w") as file:
            for word, answer in pairs:
                prompt = f"{chance.randrange(10**6):06}{word}"
                print(json.dumps({"prompt": prompt, "answer": answer}), file=file)
    (folder / "reward.py").write_text(REWARD)


def tokens_at_target(island: Path) -> float | None:
    """Interpolated between the two evaluations around the target, if it has been reached."""
    tokens = [one["generated_tokens"] for one in reported(island, "rl")]
    lines = read_metrics(island / "metrics.jsonl") if tokens else []
    points = [
        (sum(tokens[: line["version"]]), line["reward"])
        for line in lines
        if line.get("event") == "rl_eval" and line["version"] <= len(tokens)
    ]
    for (tokens_before, score_before), (tokens_after, score_after) in pairwise(points):
        if score_after >= TARGET:
            share = (TARGET - score_before) / (score_after - score_before)
            return float(tokens_before + share * (tokens_after - tokens_before))
    return None


def train(folder: Path, name: str, *flags: str) -> float:
    home = str(folder / "home")
    run(
        YETO, "launch", "--training-mode=rl", "--gpu=local:1xcpu", f"--name={name}",
        "--prompt-format=text",
        f"--model={folder}/model", f"--data={folder}/train.jsonl", f"--output={folder}/{name}",
        f"--val-data={folder}/test.jsonl", f"--reward-function={folder}/reward.py:score",
        "--rollout-max-response-len=4", "--total-steps=1000", "--lr=3e-4", *flags, YETO_HOME=home,
    )  # fmt: skip
    run_folder = Path(home, "runs", name)
    while (tokens := tokens_at_target(run_folder / "islands" / "0")) is None:
        if json.loads((run_folder / "state.json").read_text())["exit"] is not None:
            raise SystemExit(run(YETO, "logs", name, "--tail=40", YETO_HOME=home))
        time.sleep(2)  # Polls the metrics.
    run(YETO, "down", name, "--yes", YETO_HOME=home)
    return tokens


def figures() -> Iterator[str]:
    ratios = []
    with tempfile.TemporaryDirectory(prefix="yeto-rl-") as temporary:
        make_task(folder := Path(temporary))
        for seed in SEEDS:
            adaptive = train(folder, f"adaptive-{seed}", f"--seed={seed}")
            uniform = train(
                folder, f"uniform-{seed}", f"--seed={seed}", "--rl-prompt-sampling=uniform"
            )
            yield f"seed {seed}: {adaptive:.0f} tokens, and {uniform:.0f} with uniform sampling"
            ratios.append(adaptive / uniform)
    yield Figure("rl/tokens_to_score", "x uniform sampling", limit=0.75).line(ratios)
