# SPDX-License-Identifier: Apache-2.0
"""The RL demo: a trainer island and a rollout island teach a small model to add digits.

    make demo-rl

Starts an ordinary run with `yeto launch`, follows it with `yeto status -o json`, and scores the
model with and without the adapter on held-out sums. Fails if the score does not rise clearly.
"""

import subprocess
import sys
from pathlib import Path
from typing import Any

import demo
import demo_model

EXAMPLE = demo.ROOT / "examples" / "rl"
GAIN_MIN = 0.15


def flags(model: Path) -> list[str]:
    return [
        "--training-mode", "rl", "--gpu", "local:1xcpu", "--rl-rollout-fleet", "local:1xcpu",
        "--model", str(model), "--data", str(EXAMPLE / "sums.jsonl"),
        "--val-data", str(EXAMPLE / "sums_heldout.jsonl"),
        "--reward-function", f"{demo.shown(EXAMPLE / 'rewards.py')}:score",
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
    print("\nScoring the model with and without the adapter\n", flush=True)
    command = [sys.executable, str(EXAMPLE / "sums_score.py"), str(model), str(output)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise demo.DemoError(f"the adapter cannot be scored\n{done.stderr}")
    before, after = (float(line.split()[0]) for line in done.stdout.splitlines())
    print(f"Held-out score {before:.2f} → {after:.2f}  (probability of the right sum, 30 prompts)")
    print(f"adapter        {demo.shown(output)}")
    print(f"reward plot    {demo.shown(output / 'reward.png')}")
    print(f"samples        {demo.shown(demo.yeto_program())} rl ledger {name}")
    if after < before + GAIN_MIN:
        raise demo.DemoError(f"the score should have risen by at least {GAIN_MIN}")


if __name__ == "__main__":
    sys.exit(demo.main(run_demo))
