# SPDX-License-Identifier: Apache-2.0
"""Rounds per hour of a decoupled run against a colocated one at policy age 0, on the same 8 GPUs.
The sample buffer is the real one, and GPUs, engine and releases are the model below. No constant
was measured on a GPU; they are estimated from data sheets for a 7B model on H100s.

* Lengths are log-normal with a median of 2,000 tokens and sigma 1, half of the variance between
  prompts. They are cut at 32,768 tokens. Both placements see the same lengths.
* Each GPU runs an engine with continuous batching. A step takes 6 ms, plus 0.04 ms per response,
  plus 0.02 µs per token of context. A response goes to the GPU with the fewest.
* Training takes 0.15 ms per token and GPU, and scales perfectly.
* Loading weights pauses the engines for 2 s. A decoupled trainer also spends 5 s on publishing, its
  release takes 15 s more to arrive, and its store is polled once a second.
* The decoupled run gets its best split of the GPUs. A run has 96 rounds, with start and end.
  A decoupled run takes three rounds to fill its pipeline, which weighs more in a short one.

The gain comes from the age: at 0, the GPUs wait for the longest response of each round. So the
other figures, all of 24 rounds, show a shorter tail, a larger batch and other staleness settings.
default_rounds.py compares the placements at equal age.
"""

import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from bench.figures import Figure
from yeto.errors import YetoError
from yeto.rl.samples import Episode, Group, Sample, VersionSpan
from yeto.rl.transport.buffer import BufferReader, BufferSettings, BufferWriter

GPUS = 8
SAMPLES = 8
PROMPT_TOKENS = 200
STEP_S, STEP_S_PER_RESPONSE, STEP_S_PER_TOKEN = 6e-3, 4e-5, 2e-8
TRAIN_S_PER_TOKEN = 1.5e-4
PAUSE_S, PUBLISH_S, TRANSFER_S = 2, 5, 15


@dataclass(frozen=True)
class Workload:
    prompts: int = 16  # These three are the defaults of `yeto launch`.
    age: int = 2
    retry: bool = True
    max_tokens: int = 32768
    rounds: int = 96
    seed: int = 0

    def lengths(self, position: int) -> np.ndarray:
        normal = np.random.default_rng([self.seed, position]).normal(size=1 + SAMPLES)
        return np.minimum(2000 * np.exp((normal[0] + normal[1:]) * 0.5**0.5), self.max_tokens)


class MemoryStore:
    url = "memory"
    poll_seconds = 1.0
    list_seconds = 0.0

    def __init__(self) -> None:
        self._objects: dict[str, bytes] = {}
        self._children: dict[str, MemoryStore] = {}

    def child(self, name: str) -> "MemoryStore":
        return self._children.setdefault(name, MemoryStore())

    def put(self, key: str, content: bytes) -> None:
        self._objects[key] = content

    def get(self, key: str, max_bytes: int) -> bytes:
        if key not in self._objects:
            raise YetoError("E_NOT_FOUND", "there is no such object", key)
        return self._objects[key]

    def keys(self) -> list[str]:
        return sorted(self._objects)

    def delete(self, key: str) -> None:
        self._objects.pop(key, None)


class Engines:
    """Running responses, oldest first, as columns: position, GPU, tokens generated, final length,
    and whether it is in the KV cache. Here that cache has no limit, and filling it is free."""

    def __init__(self, gpus: int) -> None:
        self._gpus = gpus
        self._running = np.zeros((0, 5))

    def start(self, position: int, lengths: np.ndarray) -> None:
        for length in lengths:
            gpu = np.bincount(self._running[:, 1].astype(int), minlength=self._gpus).argmin()
            self._running = np.vstack([self._running, [position, gpu, 0, length, False]])

    def run_one_second(self) -> list[int]:
        """Returns the positions whose last response ended."""
        self._decode()
        position, _, tokens, length, _ = self._running.T
        ended = tokens >= length
        self._running = self._running[~ended]
        return sorted(int(p) for p in set(position[ended]) - set(position[~ended]))

    def clear_cache(self) -> None:
        self._running[:, 4] = False

    def _decode(self) -> None:
        _, gpu, tokens, _, _ = self._running.T
        gpu = gpu.astype(int)
        costs = STEP_S_PER_RESPONSE + STEP_S_PER_TOKEN * (PROMPT_TOKENS + tokens)
        tokens += 1 / (STEP_S + np.bincount(gpu, costs)[gpu])


class Run:
    """`trainer_gpus` is None for a colocated run, where trainer and engines take turns."""

    def __init__(
        self, workload: Workload, trainer_gpus: int | None, engines: Engines, spool: Path
    ) -> None:
        self.now = 0
        self.trained_tokens = 0.0
        self._workload = workload
        self._colocated = trainer_gpus is None
        self._trainer_gpus = trainer_gpus or GPUS
        self.engines = engines
        settings = BufferSettings(
            workload.prompts, workload.age, workload.retry, False, 1, workload.rounds
        )
        store = MemoryStore()
        self._reader = BufferReader(store, settings, None, lambda: self.now)
        self._writer = BufferWriter(store, "rollout", spool, 1 << 30, lambda: self.now)
        self._reader.announce("0", 0)
        self._version = 0
        self._trained_at: float | None = None
        self._serving: str | None = None
        self._loading: str | None = None
        self._loaded_at = 0
        self._first_versions: dict[int, int] = {}
        self._changed_at = 0

    def finish(self) -> "Run":
        while self._version < self._workload.rounds:
            self._load_and_generate()
            if self._trained_at is not None and self.now >= self._trained_at:
                self._version += 1
                self._reader.announce(str(self._version), self._version)
                self._trained_at, self._changed_at = None, self.now
            # Polls that cannot learn anything are left out. A local store has no delay.
            if self.now - self._changed_at < 3 or self.now % 20 == 0:
                for _ in range(2 if self._colocated else 1):
                    self._poll_trainer()
                    self._poll_worker()
            self.now += 1
        return self

    def _load_and_generate(self) -> None:
        if self._loading and self.now >= self._loaded_at:
            self._serving, self._loading, self._changed_at = self._loading, None, self.now
            self.engines.clear_cache()
        if self._colocated and self._trained_at is not None:
            return
        if self._serving is None or (self._loading and self.now >= self._loaded_at - PAUSE_S):
            return
        for position in self.engines.run_one_second():
            first = VersionSpan(0, 1, self._first_versions.pop(position))
            spans = [first, VersionSpan(1, 2, int(self._serving))]
            sample = Sample(np.zeros(2, np.int32), np.ones(2, bool), np.zeros(2, np.float32), spans)
            self._writer.finish(Group(position, [Episode([sample], "stop", 1.0)]))
            self._changed_at = self.now

    def _poll_worker(self) -> None:
        wanted = self._writer.poll(self._serving).release_key
        if wanted != self._serving and not self._loading:
            self._loading = wanted
            self._loaded_at = self.now + PAUSE_S + (0 if self._colocated else TRANSFER_S)
        for position in self._writer.claim(1000):
            self._first_versions[position] = int(self._serving)
            self.engines.start(position, self._workload.lengths(position))

    def _poll_trainer(self) -> None:
        if self._trained_at is not None:
            return
        self._reader.poll()
        if self._colocated and self._serving != str(self._version):
            return  # The engines have the GPUs until they have loaded the weights.
        if groups := self._reader.take():
            tokens = sum((PROMPT_TOKENS + self._workload.lengths(g.position)).sum() for g in groups)
            self.trained_tokens += tokens
            seconds = tokens * TRAIN_S_PER_TOKEN / self._trainer_gpus
            self._trained_at = self.now + seconds + (0 if self._colocated else PUBLISH_S)


def simulate(
    workload: Workload, trainer_gpus: int | None, make_engines: Callable[[int], Engines] = Engines
) -> Run:
    engines = make_engines(GPUS - (trainer_gpus or 0))
    with tempfile.TemporaryDirectory() as spool:
        return Run(workload, trainer_gpus, engines, Path(spool)).finish()


def compare(figure: Figure, workload: Workload, seeds: int = 1) -> Iterator[str]:
    hour = 3600 * workload.rounds
    runs = {gpus: simulate(workload, gpus) for gpus in (2, 3, 4, 5)}
    best = min(runs, key=lambda gpus: runs[gpus].now)
    decoupled, colocated = runs[best], simulate(replace(workload, age=0), None)
    yield (
        f"{figure.name}: {hour / decoupled.now:.1f} rounds per hour with {best} of {GPUS}"
        f" GPUs training, {hour / colocated.now:.1f} colocated at age 0; its rounds have"
        f" {decoupled.trained_tokens / colocated.trained_tokens:.0%} of the tokens"
    )
    others = [replace(workload, seed=seed) for seed in range(1, seeds)]
    ratios = [
        simulate(replace(other, age=0), None).now / simulate(other, best).now for other in others
    ]
    yield figure.line([colocated.now / decoupled.now, *ratios])


def figures() -> Iterator[str]:
    unit = "x colocated rounds/h at age 0 (simulated)"
    yield from compare(Figure("rl/decoupled", unit, goal=2.0, aim=2.5), Workload(), seeds=3)
    short = Workload(rounds=24)
    yield from compare(Figure("rl/decoupled_24_rounds", unit), short, seeds=3)
    yield from compare(Figure("rl/decoupled_8k_tokens", unit), replace(short, max_tokens=8192))
    yield from compare(Figure("rl/decoupled_64_prompts", unit), replace(short, prompts=64))
    yield from compare(Figure("rl/decoupled_age_4", unit), replace(short, age=4))
    yield from compare(Figure("rl/decoupled_drop", unit), replace(short, retry=False))
