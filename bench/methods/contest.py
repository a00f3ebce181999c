# SPDX-License-Identifier: Apache-2.0
"""Runs a part's `train_yeto` and `train_trl` in turn, each on one thread in a process of its own.

    python -m bench.methods.contest PART yeto|trl MODEL ROWS OUT

They take (model, rows, out), train the rows once, and return `steps` and the `seconds` of those
steps. Memory is the largest resident size of the whole process.
"""

import json
import sys
from importlib import import_module
from pathlib import Path

import torch

from bench.figures import Figure, print_figure
from bench.rivals import TRL, python_with
from bench.sft.arms import counts_of, watched, write_result
from bench.sft.trainers import run


def compare(part: str, base: Path, rows: Path, runs: int, goals: tuple[float, float]) -> None:
    """`goals` are the least speed and the most memory, as multiples of TRL's."""

    def train(arm: str, turn: int) -> dict[str, float]:
        python = sys.executable if arm == "yeto" else python_with("trl", [TRL])
        out = rows.parent / f"{arm}-{turn}"
        run(python, "-m", __name__, part, arm, base, rows, out)
        result: dict[str, float] = json.loads((out / "result.json").read_text())
        print(f"{part}, {arm}:", ", ".join(f"{k} {v:.5g}" for k, v in result.items()), flush=True)
        return result

    pairs = [(train("yeto", turn), train("trl", turn)) for turn in range(runs)]
    if any(ours["steps"] != theirs["steps"] for ours, theirs in pairs):
        raise SystemExit(f"{part}: the arms took different numbers of steps")
    speed = Figure(f"methods/{part}_speed", "x TRL", goal=goals[0])
    print_figure(speed, [theirs["seconds"] / ours["seconds"] for ours, theirs in pairs])
    memory = Figure(f"methods/{part}_memory", "x TRL", limit=goals[1])
    print_figure(memory, [ours["bytes"] / theirs["bytes"] for ours, theirs in pairs])


def run_learner(base: str, rows: str, out: Path, *flags: object) -> dict[str, float]:
    """One epoch in this process, with gradient checkpointing, which is TRL's default."""
    from yeto.learner import cli
    from yeto.learner.training.loop import TrainingLoop

    line = [
        "--model", base, "--data", rows, "--out-dir", out, "--cache-dir", out.parent / "cache",
        "--epochs", 1, "--gradient-checkpointing", "on", "--device", "cpu", "--threads", 1, *flags,
    ]  # fmt: skip
    with watched(TrainingLoop, "run") as loop:
        if code := cli.main([str(word) for word in line]):
            sys.exit(code)
    end = counts_of(loop)
    return {"steps": end.steps, "tokens": end.tokens, "seconds": loop["seconds"]}


def main() -> None:
    part, arm, base, rows, out = sys.argv[1:]
    torch.set_num_threads(1)
    train = getattr(import_module(f"bench.methods.{part}"), f"train_{arm}")
    write_result(Path(out), train(base, rows, Path(out)))


if __name__ == "__main__":
    main()
