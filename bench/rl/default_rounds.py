# SPDX-License-Identifier: Apache-2.0
"""Rounds per hour of a colocated run with default flags, relative to policy age 0. It is simulated
on the model of decoupled.py, with two more costs:

* The KV cache is that of Qwen2.5-7B in bf16 on an H100, within a colocated engine's share of it.
  When it is full, the youngest responses lose their part of it and wait, as in vLLM.
* Tokens that are not in the cache are prefilled, at a third of the cost of training them. New
  weights clear the cache, so each unfinished response pays for all its tokens again in every round.
"""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import numpy as np

from bench.figures import Figure
from bench.rl import decoupled as model
from bench.rl.decoupled import Workload, simulate
from yeto.engines.memory import RUNTIME_BYTES, SHARED_FRACTION
from yeto.learner.options import parse

GPU_BYTES = 80e9
WEIGHT_BYTES = 15.2e9
KV_TOKEN_BYTES = 2 * 28 * 4 * 128 * 2  # Keys and values, layers, heads, head size, bf16.
CACHE_TOKENS = (SHARED_FRACTION * GPU_BYTES - WEIGHT_BYTES - RUNTIME_BYTES) / KV_TOKEN_BYTES
SMALL_CACHE = 36_000  # Tokens, as on a GPU of 24 GB: little more than the longest response.
PREFILL_S_PER_TOKEN = model.TRAIN_S_PER_TOKEN / 3
SEEDS = (0, 1, 2)


class CachingEngines(model.Engines):
    def __init__(self, gpus: int, cache_tokens: float = CACHE_TOKENS) -> None:
        super().__init__(gpus)
        self.prefill_s = 0.0  # These two are means over the GPUs.
        self.full_cache_s = 0.0
        self._cache_tokens = cache_tokens
        self._pending_prefill_s = np.zeros(gpus)

    def _decode(self) -> None:
        _, gpus, tokens, _, is_cached = self._running.T
        for gpu in np.unique(gpus).astype(int):
            own = np.flatnonzero(gpus == gpu)
            contexts = model.PROMPT_TOKENS + tokens[own]
            fits = contexts.cumsum() <= self._cache_tokens
            missing_tokens = contexts[fits & (is_cached[own] == 0)].sum()
            is_cached[own] = fits
            self._pending_prefill_s[gpu] += missing_tokens * PREFILL_S_PER_TOKEN
            prefill_s = min(1.0, self._pending_prefill_s[gpu])
            self._pending_prefill_s[gpu] -= prefill_s
            costs = model.STEP_S_PER_RESPONSE + model.STEP_S_PER_TOKEN * contexts[fits]
            tokens[own[fits]] += (1 - prefill_s) / (model.STEP_S + costs.sum())
            self.prefill_s += prefill_s / self._gpus
            if not fits.all():
                self.full_cache_s += 1 / self._gpus

    def clear_cache(self) -> None:
        super().clear_cache()
        self._pending_prefill_s[:] = 0


def default_workload() -> Workload:
    options = parse(["--training-mode=rl", "--model=model", "--data=data", "--check"])
    return Workload(
        prompts=options.rollout_batch_size,
        age=options.rl_max_policy_age,
        retry=options.rl_stale_groups == "retry",
    )


def compare(
    figure: Figure, workloads: list[Workload], cache_tokens: float = CACHE_TOKENS
) -> Iterator[str]:
    engines = partial(CachingEngines, cache_tokens=cache_tokens)
    ratios = []
    for workload in workloads:
        waiting = simulate(replace(workload, age=0), None, engines)
        carrying = simulate(workload, None, engines)
        assert carrying.trained_tokens == waiting.trained_tokens
        assert isinstance(carrying.engines, CachingEngines)
        ratios.append(waiting.now / carrying.now)
        yield (
            f"{figure.name}, seed {workload.seed}: {waiting.now / workload.rounds:.0f} s per round"
            f" at age 0, {carrying.now / workload.rounds:.0f} s at age {workload.age}, of which"
            f" {carrying.engines.prefill_s / carrying.now:.1%} is prefill and"
            f" {carrying.engines.full_cache_s / carrying.now:.1%} has a full cache"
        )
    yield figure.line(ratios)


def figures() -> Iterator[str]:
    unit = "x rounds/h at age 0 (simulated)"
    default = default_workload()
    seeded = [replace(default, seed=seed) for seed in SEEDS]
    yield from compare(Figure("rl/default_rounds", unit, goal=1.8), seeded)
    short = replace(default, rounds=24)
    yield from compare(Figure("rl/default_rounds_small_cache", unit), [short], SMALL_CACHE)
    for name, workload in {
        "rl/default_rounds_8k_tokens": replace(short, max_tokens=8192),
        "rl/default_rounds_64_prompts": replace(short, prompts=64),
        "rl/default_rounds_age_1": replace(short, age=1),
    }.items():
        yield from compare(Figure(name, unit), [workload])
    colocated = simulate(default, None, CachingEngines).now
    decoupled = min(simulate(default, gpus, CachingEngines).now for gpus in (2, 3, 4))
    equal_age = Figure("rl/decoupled_equal_age", "x colocated rounds/h (simulated)")
    yield equal_age.line([colocated / decoupled])
