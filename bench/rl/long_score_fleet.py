# SPDX-License-Identifier: Apache-2.0
"""The job of long_score.py on two async trainers with rollout islands. One trainer is killed."""

from collections.abc import Iterator

from bench.figures import Figure
from bench.rl.long_score import UNIT, accuracy_gain


def figures() -> Iterator[str]:
    difference = accuracy_gain("fleet") - accuracy_gain("trl")
    yield Figure("rl/long_score_fleet", UNIT, goal=-0.04).line([difference])
