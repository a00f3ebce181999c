# SPDX-License-Identifier: Apache-2.0
"""--rl-backend miles. This process is the driver of Miles' actors, and the island's only rank."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import torch

from yeto.backends.torch.model import TrainableModel
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.learner.trainer import StepResult
from yeto.rl.algorithms import AlgorithmSpec
from yeto.rl.trainers.framework import FrameworkTrainer, NamedTensors
from yeto.rl.trainers.miles import command_line
from yeto.rl.trainers.miles.actors import Actors, start_actors
from yeto.rl.trainers.miles.job import Job, as_tensors, in_chunks
from yeto.rl.trainers.port import Scores, TrainingSample


class _OnDemand:
    """`HostMirrors` that update the host copy before the sync session reads it."""

    def __init__(self, update: Callable[[], None]) -> None:
        self._update = update

    def refresh(self, indices: list[int]) -> None:
        self._update()

    def push(self, indices: list[int]) -> None:
        """The island calls `weights_changed` instead."""

    stage, read_staged = refresh, push


class MilesTrainer(FrameworkTrainer):
    @classmethod
    def start_ranks(cls, options: Options, arguments: Sequence[str]) -> Ranks:
        return start_actors(options)

    def __init__(self, options: Options, ranks: Ranks, spec: AlgorithmSpec) -> None:
        assert isinstance(ranks, Actors)
        super().__init__(replace(options, ranks=ranks.count), ranks, spec)
        self._actors, self._has_stepped = ranks, False
        # The only trainer needs its float32 weights just for cuts and at the end.
        whole = options.tuning == "full" and self._servable.dtype == torch.bfloat16
        self._copies_on_demand = whole and options.seats == 1
        if self._copies_on_demand:
            self.host.mirrors = _OnDemand(self._update_host)

    def start(self) -> None:
        options, kind = self.options, self.backend.island_backend
        words = command_line(options, self.start_base, kind)
        shapes = {name: tuple(tensor.shape) for name, tensor in self._tensors.items()}
        rounded = frozenset(self._servable.whole.rounded() if self._copies_on_demand else ())
        self._actors.start(
            Job(words, options, self.start_base, self.spec, self.dtype, shapes, rounded)
        )
        if kind == "fsdp":
            self.check_packing(lambda: not all(self._actors.call("packs")))

    def score(
        self, samples: Sequence[TrainingSample], temperature: float, reference: bool
    ) -> list[Scores]:
        return self._run(samples, temperature, "reference" if reference else "score")[0]

    def accumulate(self, samples: Sequence[TrainingSample]) -> list[Scores]:
        scores, self._loss = self._run(samples, self.options.rollout_temperature, "train")
        return scores

    def step(self, denominator: float, lr: float) -> StepResult:
        self._has_stepped = True
        result: StepResult = self._actors.call("step", self._loss, denominator, lr)[0]
        return result

    def read(self, part: str) -> NamedTensors:
        for chunk in self._actors.read(part):
            yield from as_tensors(chunk)

    def write(self, part: str, tensors: NamedTensors) -> None:
        for chunk in in_chunks(tensors):
            self._actors.call("write", part, chunk)

    def optimizer_state(self) -> Mapping[str, torch.Tensor]:
        return dict(self.read("optimizer"))

    def load_optimizer_state(self, state: Mapping[str, torch.Tensor]) -> None:
        self.write("optimizer", state.items())
        self._actors.call("load_optimizer_state")

    def free_memory(self) -> None:
        self._actors.call("free_memory")

    def finish_round(self) -> None:
        if not self._copies_on_demand:
            super().finish_round()

    def parameters(self) -> TrainableModel:
        if self._has_stepped:
            self._update_host()
        return self.host

    def save(self, folder: Path, trained: bool) -> None:
        self._update_host()
        super().save(folder, trained)

    def _released_weights(self) -> Mapping[str, torch.Tensor]:
        if self._copies_on_demand and self._host_is_old:
            return dict(self.read("release"))
        return super()._released_weights()

    def _run(
        self, samples: Sequence[TrainingSample], temperature: float, mode: str
    ) -> tuple[list[Scores], float]:
        parts = self._actors.call("run", samples, temperature, mode, self.packing)
        found = {number: one for part in parts for number, one in part.scores.items()}
        return [found[number] for number in range(len(samples))], sum(p.loss for p in parts)


TRAINER = MilesTrainer
