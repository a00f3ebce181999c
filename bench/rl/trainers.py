# SPDX-License-Identifier: Apache-2.0
"""`yeto launch` beside TRL's GRPOTrainer on the sums task: speed, and what is learned.

Speed is counted from the end of the first round to the end of the last, in CPU seconds of all
processes of a run: controller, syncer, trainer, engine and rewards."""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil

from bench.figures import Figure
from bench.rivals import python_with
from bench.rl import sums

TRL = "trl==1.20.0"
SEEDS = (0, 1, 2)
ARMS = {"colocated": [], "decoupled": ["--rl-rollout-fleet=local:1xcpu", "--rl-max-policy-age=2"]}
YETO = os.environ.get("YETO_BIN") or str(Path(sys.executable).with_name("yeto"))


@dataclass(frozen=True)
class Outcome:
    adapter: Path
    seconds: list[float]  # CPU seconds since the start, at the end of each round.

    @property
    def speed(self) -> float:
        samples = (len(self.seconds) - 1) * sums.BATCH * sums.SAMPLES
        return samples / (self.seconds[-1] - self.seconds[0])


def run(*words: object, **variables: str) -> str:
    command = [str(word) for word in words]
    environment = os.environ | {"OMP_NUM_THREADS": "1"} | variables
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    if done.returncode != 0:
        raise SystemExit(f"rl: {' '.join(command)} failed\n{done.stdout}{done.stderr}")
    return done.stdout


def cpu_seconds(controller: int) -> float:
    """Of the controller and all processes below it, also those that have ended."""
    root = psutil.Process(controller)
    return sum(sum(one.cpu_times()[:4]) for one in [root, *root.children(recursive=True)])


def train_yeto(model: Path, seed: int, out: Path, flags: list[str]) -> Outcome:
    home = out.with_suffix(".home")
    run(
        YETO, "launch", "--training-mode=rl", "--gpu=local:1xcpu", "--cluster-prefix=bench",
        f"--model={model}", f"--data={sums.PROMPTS}", f"--output={out}", f"--seed={seed}",
        f"--reward-function={sums.EXAMPLE / 'rewards.py'}:score", f"--total-steps={sums.ROUNDS}",
        f"--rollout-batch-size={sums.BATCH}", f"--n-samples-per-prompt={sums.SAMPLES}",
        f"--rollout-max-response-len={sums.TOKENS}", f"--learning-rate={sums.RATE}",
        "--schedule=constant", "--warmup=0", *flags, YETO_HOME=str(home),
    )  # fmt: skip
    folder, seconds = home / "runs" / "bench", list[float]()
    metrics = folder / "islands" / "0" / "metrics.jsonl"
    while (state := json.loads((folder / "state.json").read_text()))["exit"] is None:
        rounds = metrics.read_text().count('"release_s"') if metrics.exists() else 0
        if rounds > len(seconds):
            controller = json.loads((folder / "controller.json").read_text())["pid"]
            seconds += [cpu_seconds(controller)] * (rounds - len(seconds))
        time.sleep(0.05)  # Polls, so that CPU time is read right after each round.
    if state["state"] != "SUCCEEDED":
        raise SystemExit(run(YETO, "logs", "bench", "--tail=40", YETO_HOME=str(home)))
    return Outcome(out, seconds)


def train_trl(model: Path, seed: int, out: Path) -> Outcome:
    printed = run(python_with("trl", [TRL]), "-m", "bench.rl.trl_arm", model, seed, out)
    return Outcome(out, json.loads(printed.splitlines()[-1]))


def figures() -> Iterator[str]:
    model = Path(run(sys.executable, "scripts/demo_model.py").splitlines()[-1])
    arms: dict[str, list[Outcome]] = {name: [] for name in ("trl", *ARMS)}
    scores = {}
    with tempfile.TemporaryDirectory(prefix="yeto-rl-") as temporary:
        for seed in SEEDS:
            for name, outcomes in arms.items():
                out = Path(temporary) / f"{name}-{seed}"
                if name == "trl":
                    last = train_trl(model, seed, out)
                else:
                    last = train_yeto(model, seed, out, ARMS[name])
                outcomes.append(last)
                print(
                    f"{name}, seed {seed}: {last.speed:.2f} samples per CPU second, "
                    f"{last.seconds[-1]:.0f} CPU seconds with the start",
                    flush=True,
                )
        for name, outcomes in arms.items():
            adapters = [outcome.adapter for outcome in outcomes]
            lines = run(sys.executable, sums.EXAMPLE / "sums_score.py", model, *adapters)
            before, *scores[name] = (float(line.split()[0]) for line in lines.splitlines())
            print(f"{name}: held-out score {before} -> {scores[name]}", flush=True)
    pairs = list(zip(arms["colocated"], arms["trl"], strict=True))
    speed = Figure("rl/samples_per_cpu_s", "x TRL", goal=1.5)
    yield speed.line([ours.speed / theirs.speed for ours, theirs in pairs])
    whole = Figure("rl/samples_per_cpu_s_with_start", "x TRL")
    yield whole.line([theirs.seconds[-1] / ours.seconds[-1] for ours, theirs in pairs])
    for figure, name in (("rl/score", "colocated"), ("rl/score_age_2", "decoupled")):
        # Seed noise is two standard errors of the difference of the means.
        variance = statistics.variance(scores[name]) + statistics.variance(scores["trl"])
        noise = round(2 * (variance / len(SEEDS)) ** 0.5, 3)
        gap = statistics.fmean(scores[name]) - statistics.fmean(scores["trl"])
        yield Figure(figure, "held-out score minus TRL's", goal=-noise).line([gap])
