# SPDX-License-Identifier: Apache-2.0
"""The held-out reward prompt by prompt, for paired intervals."""

import json
from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256
from statistics import fmean

from yeto.learner.evaluation.row_scores import RowPart, RowScores
from yeto.rl.samples import Prompt
from yeto.rl.scoring.limit_reward import LimitScale

REWARD = "reward"


def by_prompt(
    prompts: Sequence[Prompt], rewards: Sequence[Sequence[float]], functions: Sequence[str]
) -> dict[str, RowScores]:
    """By metric; empty if nothing got a reward. An episode without one counts as its prompt's
    mean, as it does in the reported reward."""
    scored = []
    count = max(map(len, rewards), default=0)
    for prompt, own in zip(prompts, rewards, strict=False):
        if own:
            images = [file.key for file in prompt.images.files] if prompt.images else []
            content = _digest(list(map(int, prompt.ids)), dict(prompt.columns), images, functions)
            scored.append((RowPart(content, content, count), fmean(own) * count))
    return {REWARD: RowScores.of_parts(scored)} if scored else {}


def on_scale(scores: dict[str, RowScores], scale: LimitScale | None) -> dict[str, RowScores]:
    """With digests that pair up only where the automatic limit reward was the same."""
    limits = sorted((source, limit) for source, limit in _limits(scale).items() if limit)
    if not limits:
        return scores
    return {name: replace(one, rows=_digest(one.rows, limits)) for name, one in scores.items()}


def scales_agree(first: LimitScale | None, second: LimitScale | None) -> bool:
    """Whether no data source got two different limit rewards."""
    others = _limits(second)
    return all(others.get(source, limit) == limit for source, limit in _limits(first).items())


def _limits(scale: LimitScale | None) -> dict[str, float]:
    """The limit reward of each data source in which an episode got it."""
    sources = scale.get("sources", {}) if scale else {}
    return {name: float(one["lowest"]) for name, one in sources.items() if one["share"]}


def _digest(*values: object) -> str:
    return sha256(json.dumps(values, default=str).encode()).hexdigest()[:16]
