# SPDX-License-Identifier: Apache-2.0
"""What a move of --rl-elastic costs: SmolLM2-135M with LoRA on three CPU cores, through
`yeto launch`. A loss that is slow, and then a reward that is, cause a move in each direction."""

import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from bench.rl.arms import EXAMPLES, YETO, demo_model, run
from yeto.report.records import read_metrics

_LIMIT_S = 1800
# The sleeps grow until the imbalance pays for a move, whatever a move costs on this machine.
_CODE = """
import itertools, os, random, time

calls = itertools.count(1)

def loss(tokens):
    time.sleep(0.5 * next(calls) if not os.path.exists({switch!r}) else 0)
    return -tokens.logprobs * tokens.advantages

def reward(sample):
    time.sleep(0.5 * next(calls) if os.path.exists({switch!r}) else 0)
    return random.random()
"""


@dataclass(frozen=True)
class Costs:
    """In seconds."""

    first_estimate: float  # What the planner assumes before its first move.
    to_trainer: float
    to_engines: float


def measure_costs() -> Costs:
    model = demo_model()
    with tempfile.TemporaryDirectory() as scratch:
        folder, home = Path(scratch), f"{scratch}/home"
        code, switch = folder / "imbalance.py", folder / "slow-reward"
        code.write_text(_CODE.format(switch=str(switch)))
        run(
            YETO, "launch", "--training-mode=rl", "--gpu=local:3xcpu", "--rl-rollout-gpus=2",
            "--rl-elastic", "--name=bench", f"--model={model}", f"--data={EXAMPLES}/sums.jsonl",
            f"--output={folder}/out", f"--reward-function={code}:reward", "--total-steps=10000",
            f"--rl-loss-function={code}:loss", "--rollout-batch-size=1", "--rl-max-policy-age=1",
            "--n-samples-per-prompt=2", "--rollout-max-response-len=1", YETO_HOME=home,
        )  # fmt: skip
        metrics, deadline = Path(home, "runs/bench/islands/0/metrics.jsonl"), time.time() + _LIMIT_S
        try:
            while time.time() < deadline:
                time.sleep(0.2)  # Polls the metrics.
                lines = read_metrics(metrics) if metrics.exists() else []
                costs = [one["cost_s"] for one in lines if one.get("decision") in ("move", "moved")]
                if len(costs) == 4:
                    return Costs(costs[0], costs[1], costs[3])
                if costs:
                    switch.touch()
            raise SystemExit(run(YETO, "logs", "bench", "--tail=40", YETO_HOME=home))
        finally:
            run(YETO, "down", "bench", YETO_HOME=home)
