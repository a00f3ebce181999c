# SPDX-License-Identifier: Apache-2.0
"""`yeto launch` beside TRL's GRPOTrainer on the sums task: speed, and what is learned.

Speed is counted from the end of the first round to the end of the last, in CPU seconds of all
processes of a run: controller, syncer, trainer, engine and rewards."""

import statistics
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from bench.figures import Figure
from bench.rl.arms import EXAMPLES, Job, Outcome, demo_model, run, train_trl, train_yeto

SEEDS = (0, 1, 2)
# At a higher age the first round, which is not timed, would also generate for the next ones.
ARMS = {
    "colocated": ["--rl-max-policy-age=0"],
    "decoupled": ["--rl-rollout-fleet=local:1xcpu", "--rl-max-policy-age=2"],
}


def figures() -> Iterator[str]:
    model, reward = demo_model(), f"{EXAMPLES}/rewards.py:trl_score"
    job = Job(model, EXAMPLES / "sums.jsonl", reward, prompts=4, tokens=3, rounds=12, rate=3e-4)
    arms: dict[str, list[Outcome]] = {name: [] for name in ("trl", *ARMS)}
    scores = {}
    with tempfile.TemporaryDirectory(prefix="yeto-rl-") as temporary:
        for seed in SEEDS:
            for name, outcomes in arms.items():
                out = Path(temporary) / f"{name}-{seed}"
                if name == "trl":
                    last = train_trl(job, seed, out)
                else:
                    last = train_yeto(job, seed, out, ARMS[name])
                outcomes.append(last)
                print(
                    f"{name}, seed {seed}: "
                    f"{last.rounds_per_s * job.prompts * job.samples:.2f} samples per CPU second, "
                    f"{last.seconds[-1]:.0f} CPU seconds with the start",
                    flush=True,
                )
        for name, outcomes in arms.items():
            adapters = [outcome.adapter for outcome in outcomes]
            lines = run(sys.executable, EXAMPLES / "sums_score.py", model, *adapters)
            before, *scores[name] = (float(line.split()[0]) for line in lines.splitlines())
            print(f"{name}: held-out score {before} -> {scores[name]}", flush=True)
    pairs = list(zip(arms["colocated"], arms["trl"], strict=True))
    speed = Figure("rl/samples_per_cpu_s", "x TRL", goal=1.5)
    yield speed.line([ours.rounds_per_s / theirs.rounds_per_s for ours, theirs in pairs])
    whole = Figure("rl/samples_per_cpu_s_with_start", "x TRL")
    yield whole.line([theirs.seconds[-1] / ours.seconds[-1] for ours, theirs in pairs])
    for figure, name in (("rl/score", "colocated"), ("rl/score_age_2", "decoupled")):
        # Seed noise is two standard errors of the difference of the means.
        variance = statistics.variance(scores[name]) + statistics.variance(scores["trl"])
        noise = round(2 * (variance / len(SEEDS)) ** 0.5, 3)
        gap = statistics.fmean(scores[name]) - statistics.fmean(scores["trl"])
        yield Figure(figure, "held-out score minus TRL's", goal=-noise).line([gap])
