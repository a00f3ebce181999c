# SPDX-License-Identifier: Apache-2.0
"""Products that a small model gets right only with Python: an untrained model and its data.

    python python_task.py FOLDER

`task.py score` reads that folder too. README.md describes the task.
"""

import itertools
import json
import random
import sys
from pathlib import Path
from typing import Any

from task import HELD_OUT, Messages, make_model

FACTORS = range(100, 1000)
PROMPTS, DEMONSTRATIONS = 1000, 10_000
# How often a demonstration guesses, runs a program that prints nothing, and runs the right one.
HABITS = {"guess": 0.5, "no print": 0.2, "print": 0.3}
CALL_TOKENS = ['<tool_call>{"name": "python", "arguments": {"code": "', '"}}</tool_call>']


def solution(a: int, b: int, habit: str) -> Messages:
    guess = {"role": "assistant", "content": f"{round(a, -2) * round(b, -2)}"}
    if habit == "guess":
        return [guess]
    code = f"print({a}*{b})" if habit == "print" else f"{a}*{b}"
    call = {"type": "function", "function": {"name": "python", "arguments": {"code": code}}}
    asked = {"role": "assistant", "content": "", "tool_calls": [call]}
    if habit == "no print":
        return [asked, {"role": "tool", "content": ""}, guess]
    return [asked, *({"role": role, "content": str(a * b)} for role in ("tool", "assistant"))]


def make(folder: Path) -> None:
    make_model(folder / "untrained", CALL_TOKENS)
    chance = random.Random(0)
    pairs = list(itertools.product(FACTORS, FACTORS))
    files: dict[str, list[Any]] = {"heldout": [], "solutions": [], "prompts": [], "sft": []}
    for index, (a, b) in enumerate(chance.sample(pairs, HELD_OUT + PROMPTS + DEMONSTRATIONS)):
        prompt = [{"role": "user", "content": f"{a}*{b}"}]
        row = {"prompt": prompt, "answer": str(a * b)}
        if index < HELD_OUT:
            files["heldout"].append(row)
            files["solutions"].append(prompt + solution(a, b, "print"))
        elif index < HELD_OUT + PROMPTS:
            files["prompts"].append(row)
        else:
            (habit,) = chance.choices(list(HABITS), list(HABITS.values()))
            files["sft"].append({"messages": prompt + solution(a, b, habit)})
    for name, rows in files.items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


if __name__ == "__main__":
    make(Path(sys.argv[1]))
