# SPDX-License-Identifier: Apache-2.0
"""Runs one GRPO job with `yeto launch` or with TRL's GRPOTrainer, on one thread per process."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

import psutil

from bench.rivals import TRL, python_with
from yeto.report.records import read_metrics

EXAMPLES = Path(__file__).resolve().parents[2] / "examples" / "rl"
YETO = os.environ.get("YETO_BIN") or str(Path(sys.executable).with_name("yeto"))


@dataclass(frozen=True)
class Job:
    """What both trainers get, besides LoRA of rank 16, float32 and a constant rate."""

    model: Path
    data: Path
    reward: str  # FILE:NAME of a function in TRL's convention.
    prompts: int  # Per round and trainer.
    tokens: int  # The limit of a response.
    rounds: int
    rate: float
    samples: int = 8


@dataclass(frozen=True)
class Outcome:
    adapter: Path
    seconds: list[float]  # CPU seconds since the start, at the end of each round.
    lengths: list[float]  # The mean tokens of a response, in each round of each trainer.
    ready: float  # CPU seconds until generation can begin.
    policy_lag: float = 0.0  # The mean over the rounds.

    @property
    def rounds_per_s(self) -> float:
        """Per CPU second, after the first round."""
        return (len(self.seconds) - 1) / (self.seconds[-1] - self.seconds[0])


def run(*words: object, **variables: str) -> str:
    command = [str(word) for word in words]
    environment = os.environ | {"OMP_NUM_THREADS": "1"} | variables
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    if done.returncode != 0:
        raise SystemExit(f"rl: {' '.join(command)} failed\n{done.stdout}{done.stderr}")
    return done.stdout


def demo_model() -> Path:
    return Path(run(sys.executable, "scripts/demo_model.py").splitlines()[-1])


def cpu_seconds(folder: Path) -> float:
    """Of a run's controller and all processes below it, also those that have ended."""
    root = psutil.Process(json.loads((folder / "controller.json").read_text())["pid"])
    while True:
        with suppress(psutil.NoSuchProcess):  # Its time has moved to its parent: count again.
            return sum(sum(one.cpu_times()[:4]) for one in [root, *root.children(recursive=True)])
        root.status()  # Raises if the controller itself has ended.


def reported(island: Path, key: str) -> list[Any]:
    """The values of this key in the island's metrics. Each round has one "rl"."""
    file = island / "metrics.jsonl"
    return [line[key] for line in read_metrics(file) if key in line] if file.exists() else []


def train_yeto(
    job: Job, seed: int, out: Path, flags: Sequence[str] = (), kill_after: int | None = None
) -> Outcome:
    """With `kill_after`, there are two trainers, and the second is killed after that round."""
    home = str(out.with_suffix(".home"))
    run(
        YETO, "launch", "--training-mode=rl", f"--gpu={2 if kill_after else 1}*local:1xcpu",
        "--name=bench", f"--model={job.model}", f"--data={job.data}", f"--output={out}",
        f"--seed={seed}", f"--reward-function={job.reward}", f"--total-steps={job.rounds}",
        f"--rollout-batch-size={job.prompts}", f"--n-samples-per-prompt={job.samples}",
        f"--rollout-max-response-len={job.tokens}", f"--lr={job.rate}", *flags, YETO_HOME=home,
    )  # fmt: skip
    folder, seconds = Path(home, "runs", "bench"), list[float]()
    islands, ready = folder / "islands", 0.0
    while (state := json.loads((folder / "state.json").read_text()))["exit"] is None:
        if not ready:
            versions = [one["version"] for row in reported(islands / "0", "workers") for one in row]
            ready = cpu_seconds(folder) if 0 in versions else 0.0
        if new := len(reported(islands / "0", "rl")) - len(seconds):
            seconds += [cpu_seconds(folder)] * new
        if kill_after and len(reported(islands / "1", "rl")) >= kill_after:
            status = json.loads(run(YETO, "status", "bench", "-o", "json", YETO_HOME=home))
            os.kill(status["islands"][1]["pid"], signal.SIGKILL)
            kill_after = None
        time.sleep(0.05)  # Polls, so that CPU time is read right after each round.
    if state["state"] != "SUCCEEDED" or kill_after:
        raise SystemExit(run(YETO, "logs", "bench", "--tail=40", YETO_HOME=home))
    rounds = [one for island in sorted(islands.iterdir()) for one in reported(island, "rl")]
    lengths = [one["response_len"] for one in rounds]
    return Outcome(out, seconds, lengths, ready, fmean(one["policy_lag"] for one in rounds))


def train_trl(job: Job, seed: int, out: Path) -> Outcome:
    settings = json.dumps(asdict(job), default=str)
    printed = run(python_with("trl", [TRL]), "-m", "bench.rl.trl_arm", settings, seed, out)
    return Outcome(out, *json.loads(printed.splitlines()[-1]))
