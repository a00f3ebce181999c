# SPDX-License-Identifier: Apache-2.0
"""The time of the reward `code` for a task with 100 pairs of input and output, over the time of
starting plain Python for each pair.

The answer is right, so all pairs run. It is also quick, so the figure shows the overhead."""

import random
import subprocess
import sys
import time
from collections.abc import Iterator

from bench.figures import Figure
from yeto.rl.rewards.built_in import load
from yeto.rl.rewards.conventions import Sample

PAIRS = 100
NUMBERS = 1000  # In each input.
REPEATS = 5
PROGRAM = """import sys
count = int(sys.stdin.readline())
print(*sorted(map(int, sys.stdin.readline().split()))[: count // 2])
"""


def make_pairs() -> list[dict[str, str]]:
    chance, pairs = random.Random(0), []
    for _ in range(PAIRS):
        numbers = [chance.randrange(10**9) for _ in range(NUMBERS)]
        given, smaller = (
            " ".join(map(str, one)) for one in (numbers, sorted(numbers)[: NUMBERS // 2])
        )
        pairs.append({"input": f"{NUMBERS}\n{given}\n", "output": f"{smaller}\n"})
    return pairs


def plain_seconds(pairs: list[dict[str, str]]) -> float:
    """Without `site`, whose cost depends on the installed packages."""
    start = time.perf_counter()
    for pair in pairs:
        command = [sys.executable, "-S", "-c", PROGRAM]
        if subprocess.check_output(command, input=pair["input"], text=True) != pair["output"]:
            raise RuntimeError("plain Python printed a wrong output")
    return time.perf_counter() - start


def reward_seconds(pairs: list[dict[str, str]]) -> float:
    sample = Sample("Print the smaller half.", f"```python\n{PROGRAM}```", {"tests": pairs})
    start = time.perf_counter()
    if load("code")[1]([sample], {})["score"] != 1:
        raise RuntimeError("the reward did not accept a right answer")
    return time.perf_counter() - start


def figures() -> Iterator[str]:
    pairs = make_pairs()
    times = [(reward_seconds(pairs), plain_seconds(pairs)) for _ in range(REPEATS)]
    for reward, plain in times:
        yield f"the reward took {reward:.2f} s, and plain Python {plain:.2f} s"
    ratios = [reward / plain for reward, plain in times]
    yield Figure("rl/code_time", "x one Python per pair", limit=1).line(ratios)
