# SPDX-License-Identifier: Apache-2.0
"""The RL demo: a trainer island and a rollout island teach a small model to add digits.

    make demo-rl

Starts an ordinary run with `yeto launch`, follows it with `yeto status -o json`, and compares the
adapter with its base on held-out sums with `yeto eval`. Fails if the score does not rise clearly.
"""

import sys
from pathlib import Path
from typing import Any

import demo
import demo_model

EXAMPLE = demo.ROOT / "examples" / "rl"
HELD_OUT = EXAMPLE / "sums_heldout.jsonl"
GAIN_MIN = 0.15


def reward() -> str:
    return f"{demo.shown(EXAMPLE / 'rewards.py')}:score"


def flags(model: Path) -> list[str]:
    return [
        "--training-mode", "rl", "--gpu", "local:1xcpu", "--rl-rollout-fleet", "local:1xcpu",
        "--model", str(model), "--data", str(EXAMPLE / "sums.jsonl"),
        "--val-data", str(HELD_OUT),
        "--reward-function", reward(),
        "--rollout-batch-size", "4", "--n-samples-per-prompt", "8",
        "--rollout-max-response-len", "3", "--total-steps", "12", "--lr", "3e-4",
    ]  # fmt: skip


def details(status: dict[str, Any]) -> str:
    rl = status.get("rl") or {}
    waiting = f"  waiting for {rl['waiting_for']}" if rl.get("waiting_for") else ""
    return (
        f"round {rl.get('round') or 0}  reward {demo.number(rl.get('reward'), '{:.2f}')}{waiting}"
    )


def run_demo() -> None:
    model = demo_model.fetch()
    name, output = demo.launch(flags(model), "demo-rl")
    demo.await_success(name, details)
    sampling = ["--temperature", "1", "--samples", "16", "--reward-function", reward()]
    before, after = demo.evaluate(name, output, "reward", ["--data", str(HELD_OUT), *sampling])
    print(f"\nHeld-out score {before:.2f} → {after:.2f}  (share of right sums, 30 prompts)")
    print(f"adapter        {demo.shown(output)}")
    print(f"reward plot    {demo.shown(output / 'reward.png')}")
    print(f"samples        {demo.shown(demo.yeto_program())} rl ledger {name}")
    if after < before + GAIN_MIN:
        raise demo.DemoError(f"the score should have risen by at least {GAIN_MIN}")


if __name__ == "__main__":
    sys.exit(demo.main(run_demo))
