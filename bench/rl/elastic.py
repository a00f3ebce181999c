# SPDX-License-Identifier: Apache-2.0
"""Rounds per hour with --rl-elastic against the best fixed split of the same 8 GPUs. It is
simulated: the planner is the real one, the costs of its moves are measured first by real moves on
this machine (move_costs.py), and GPUs and engines are the model of decoupled.py.

* A round has 64 prompts of 1,024 tokens with 8 responses each, and the policy age is 2. An engine
  takes 256 responses at once. Lengths are log-normal with sigma 1, cut at 32,768 tokens.
* The scenario is the case that the feature is for: a stage of short answers, then one of long
  reasoning, which train about as many tokens. The elastic run starts with an even split.
* The trainer does nothing during a move. The engines that stay keep generating.

The other figures show the stages in reverse, lengths that grow steadily, and moves that cost as
much as those of a large model may. In the controls, lengths do not change, and the elastic run
starts with the best split.

The scenario was fixed before any result was known. rl/elastic_short_tail was added afterwards: with
sigma 1 a round waits for its longest response, which more engines do not speed up.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial

import numpy as np

from bench.figures import Figure
from bench.rl import decoupled as model
from bench.rl.move_costs import Costs, measure_costs
from yeto.rl.elastic.planner import Planner, Totals, engine_load

GPUS, PROMPTS, SAMPLES, AGE = 8, 64, 8, 2
PROMPT_TOKENS, TOKENS_MAX, RESPONSES_PER_ENGINE = 1024, 32768, 256
SHORT, LONG = (256,) * 216, (8192,) * 24  # The median length in each round.
SPLITS = range(1, GPUS)
REPORT_S = 5  # How often a waiting trainer reports.


@dataclass(frozen=True)
class Workload:
    medians: tuple[float, ...]
    seed: int = 0
    sigma: float = 1.0


@cache
def lengths_of(workload: Workload) -> np.ndarray:
    """By prompt position and response."""
    medians = np.repeat(workload.medians, PROMPTS)[:, None]
    normal = np.random.default_rng(workload.seed).normal(size=(len(medians), 1 + SAMPLES))
    spread = np.exp((normal[:, :1] + normal[:, 1:]) * 0.5**0.5 * workload.sigma)
    return np.minimum(medians * spread, TOKENS_MAX)


class Run:
    """Without `costs` the split is fixed. Time advances in seconds."""

    def __init__(self, workload: Workload, ranks: int, costs: Costs | None = None) -> None:
        self.now = 0
        self.splits = [ranks]
        self._lengths, self._costs = lengths_of(workload), costs
        self._rounds = len(workload.medians)
        self._planner = Planner(GPUS, AGE)
        self._planner.cost_s = costs.first_estimate if costs else 0
        self._engines = GPUS - ranks
        self._running = np.zeros((4, 0))  # Position, GPU, tokens generated, final length.
        self._open: set[int] = set()  # The positions among them.
        self._started = self._version = 0
        self._tokens = self._train_s = self._engine_s = 0.0

    def finish(self, limit: float = float("inf")) -> "Run":
        """Gives up after `limit` seconds."""
        while self._version < self._rounds and self.now < limit:
            first, end = PROMPTS * self._version, PROMPTS * (self._version + 1)
            if self._started >= end and min(self._open, default=end) >= end:
                tokens = (PROMPT_TOKENS + self._lengths[first:end]).sum()
                seconds = max(1, round(tokens * model.TRAIN_S_PER_TOKEN / self.splits[-1]))
                self._generate(seconds + model.PUBLISH_S - model.PAUSE_S)
                self.now += model.PAUSE_S
                self._version += 1
                self._tokens += tokens
                self._train_s += seconds
            else:
                self._generate(1)
                if self.now % REPORT_S:
                    continue
            if self._costs:
                self._plan(self._costs)
        return self

    def _plan(self, costs: Costs) -> None:
        done, ranks = self._version, self.splits[-1]
        release_s = done * model.PUBLISH_S
        totals = Totals(self.now, done, self._tokens, self._train_s, release_s, self._engine_s)
        decision = self._planner.observe(totals, ranks, SPLITS, self._rounds - done)
        if decision is None or decision.ranks == ranks:
            return
        self._engines = min(self._engines, GPUS - decision.ranks)
        homeless = self._running[1] >= self._engines
        self._running[1, homeless] = np.arange(homeless.sum()) % self._engines
        self._planner.cost_s = costs.to_trainer if decision.ranks > ranks else costs.to_engines
        self._generate(round(self._planner.cost_s))
        self._engines = GPUS - decision.ranks
        self.splits.append(decision.ranks)
        self._planner.cool_down()
        self._plan(costs)

    def _generate(self, seconds: int) -> None:
        capacity = self._engines * RESPONSES_PER_ENGINE // SAMPLES
        window = PROMPTS * min(self._rounds, self._version + 1 + AGE)  # As the buffer has it.
        for _ in range(seconds):
            if (count := min(window - self._started, capacity - len(self._open))) > 0:
                self._start(range(self._started, self._started + count))
            self._engine_s += engine_load(len(self._open), capacity, PROMPTS)
            self.now += 1
            position, gpu, tokens, length = self._running
            gpu = gpu.astype(int)
            each = model.STEP_S_PER_RESPONSE + model.STEP_S_PER_TOKEN * (PROMPT_TOKENS + tokens)
            tokens += 1 / (model.STEP_S + np.bincount(gpu, each)[gpu])
            if not (unfinished := tokens < length).all():
                self._running = self._running[:, unfinished]
                self._open = set(np.unique(position[unfinished]).tolist())

    def _start(self, positions: range) -> None:
        """Each group goes to the engine with the fewest responses."""
        counts, gpus = np.bincount(self._running[1].astype(int), minlength=self._engines), []
        for _ in positions:
            gpus.append(counts.argmin())
            counts[gpus[-1]] += SAMPLES
        lengths = self._lengths[positions].ravel()
        new = [np.repeat(positions, SAMPLES), np.repeat(gpus, SAMPLES), 0 * lengths, lengths]
        self._running = np.hstack([self._running, new])
        self._open.update(positions)
        self._started = positions.stop


@cache
def best_fixed(workload: Workload) -> Run:
    best = Run(workload, GPUS // 2).finish()
    for ranks in set(SPLITS) - {GPUS // 2}:
        best = min(best, Run(workload, ranks).finish(best.now), key=lambda run: run.now)
    return best


def compare(
    figure: Figure, medians: Sequence[float], costs: Costs, seeds: int = 1, sigma: float = 1.0
) -> Iterator[str]:
    ratios = []
    for seed in range(seeds):
        workload = Workload(tuple(medians), seed, sigma)
        fixed = best_fixed(workload)
        start = fixed.splits[0] if len(set(medians)) == 1 else GPUS // 2
        elastic, hour = Run(workload, start, costs).finish(), 3600 * len(medians)
        ratios.append(fixed.now / elastic.now)
        yield (
            f"{figure.name}, seed {seed}: {hour / elastic.now:.1f} rounds per hour with "
            f"{', then '.join(map(str, elastic.splits))} of {GPUS} GPUs training; "
            f"{hour / fixed.now:.1f} with the best fixed split, {fixed.splits[0]}"
        )
    yield figure.line(ratios)


def simulated_figures(costs: Costs) -> Iterator[str]:
    unit = "x rounds/h of the best fixed split (simulated)"
    yield (
        f"rl/elastic: {len(SHORT)} rounds with a median response of {SHORT[0]} tokens, then "
        f"{len(LONG)} with {LONG[0]:,}; {PROMPTS} prompts of {PROMPT_TOKENS:,} tokens and "
        f"{SAMPLES} responses each; measured moves take {costs.to_trainer:.0f} s to the trainer "
        f"and {costs.to_engines:.0f} s to the engines"
    )
    yield from compare(Figure("rl/elastic", unit), SHORT + LONG, costs, seeds=3)
    apart = sum(best_fixed(Workload(stage)).now for stage in (SHORT, LONG))
    bound = best_fixed(Workload(SHORT + LONG)).now / apart
    yield f"rl/elastic: each stage run on its own with its best split would give {bound:.2f} x"
    yield from compare(Figure("rl/elastic_control_short", unit, goal=1.0), SHORT, costs, seeds=3)
    yield from compare(Figure("rl/elastic_control_long", unit, goal=1.0), LONG, costs, seeds=3)
    no_slower = partial(Figure, unit=unit, goal=0.99)
    yield from compare(no_slower("rl/elastic_long_then_short"), LONG + SHORT, costs)
    steady = np.geomspace(SHORT[0], LONG[0], 96)
    yield from compare(no_slower("rl/elastic_steady_growth"), steady, costs, seeds=3)
    yield from compare(no_slower("rl/elastic_3_min_moves"), SHORT + LONG, Costs(180, 180, 180))
    yield "rl/elastic_short_tail: sigma 0.25; added after the first result of rl/elastic"
    yield from compare(no_slower("rl/elastic_short_tail"), SHORT + LONG, costs, 3, sigma=0.25)


def figures() -> Iterator[str]:
    yield from simulated_figures(measure_costs())
