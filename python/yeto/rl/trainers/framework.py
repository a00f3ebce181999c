# SPDX-License-Identifier: Apache-2.0
"""What the adapters of Miles and verl share. The framework owns model, optimizer and devices.

Rank 0 keeps a float32 copy of the trained tensors under their Hugging Face names in host memory. It
serves the syncer, cuts, releases and the result, whatever the parallel layout is.
"""

import os
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch

from yeto.backends.pretrained import load_tokenizer
from yeto.backends.serving import ServingFiles, apply_text_flags
from yeto.backends.torch.devices import choose_device, device_kind
from yeto.backends.torch.model import TrainableModel
from yeto.errors import YetoError
from yeto.learner.base import open_model
from yeto.learner.heartbeat import report_progress
from yeto.learner.log import log
from yeto.learner.manifest import Contents
from yeto.learner.model.start_model import start_model
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.learner.trainer import StepResult, TrainerState
from yeto.rl.algorithms import AlgorithmSpec
from yeto.rl.ports import Probe
from yeto.rl.samples import Sample
from yeto.rl.trainers.choice import choose_backend
from yeto.rl.trainers.port import (
    ROUGH_PROBE,
    PolicyTrainer,
    Scores,
    TrainingSample,
    check_samples,
    tolerance_for,
)
from yeto.rl.trainers.servable import ServableWeights, probe_sample
from yeto.tasks.causal_lm.artifact import Saver
from yeto.tasks.causal_lm.attention import check_backend, scales_by_place
from yeto.tasks.causal_lm.model import load_skeleton
from yeto.tasks.causal_lm.task import quiet_libraries
from yeto.tasks.causal_lm.whole_model import WholeModel

Part = Literal["weights", "gradients"]
NamedTensors = Iterable[tuple[str, torch.Tensor]]


class _HostCopy(TrainableModel):
    """The other ranks never touch their tensors, which so take no memory."""

    mirrors: Any = None

    def host_views(self) -> tuple[list[np.ndarray], Any]:
        return super().host_views()[0], self.mirrors

    def broadcast(self, indices: Sequence[int], ranks: Ranks) -> None:
        pass


class FrameworkTrainer(PolicyTrainer):
    """A subclass implements the abstract methods, which all ranks call together, and may use the
    attributes that `__init__` sets."""

    @classmethod
    def import_libraries(cls, options: Options) -> None:
        quiet_libraries()
        os.environ["USE_HUB_KERNELS"] = "NO"  # Else Transformers downloads and runs code.

    def __init__(self, options: Options, ranks: Ranks, spec: AlgorithmSpec) -> None:
        self.open(open_model(options, fetch_weights=True))
        self.options, self.ranks, self.spec = options, ranks, spec
        self.backend = choose_backend(options)
        self.device, self.dtype = choose_device(options)
        if self.dtype == torch.float16:
            what = f"this GPU lacks bf16, and Yeto does not run {self.backend.name} in fp16"
            raise YetoError("E_CONFLICT", what, hint="use --dtype fp32 or --rl-backend native")
        check_backend(options.attention_backend, self.device, self.dtype)
        self.packing = options.packing != "off"
        # The model on the meta device. With LoRA, `host.targets` are the adapted modules.
        host = load_skeleton(options, self.base, self.dtype)
        if options.tuning == "full" and self.backend.island_backend == "megatron":
            host = WholeModel(host, self.base).as_stored()
        self.host = host = _HostCopy(**vars(host))
        # What the framework loads.
        self.start_base = start_model(
            options, self.base, host.inherited, self.dtype == torch.float32
        )
        self._tensors = {n: t.detach() for n, t in zip(host.names, host.tensors, strict=True)}
        self._tokenizer = load_tokenizer(self.base)
        apply_text_flags(self._tokenizer, self.base, options.recipe)
        self._saver = Saver(host, options, self.base, ServingFiles(self.base, self._tokenizer))
        self._servable = ServableWeights(options, host, self.base)
        self.release_kind = self._servable.kind
        self.tolerance = tolerance_for(options, self._servable.dtype == torch.float32)
        self._host_is_old = options.tuning == "full"

    @abstractmethod
    def start(self) -> None:
        """Builds the framework's model and optimizer."""

    @abstractmethod
    def score(
        self, samples: Sequence[TrainingSample], temperature: float, reference: bool
    ) -> list[Scores]:
        """As `forward`. Only `sample` and the length of `advantages` mean anything."""

    @abstractmethod
    def accumulate(self, samples: Sequence[TrainingSample]) -> list[Scores]:
        """As `forward_backward`, with `BatchLoss` at --rollout-temperature."""

    @abstractmethod
    def step(self, denominator: float, lr: float) -> StepResult:
        """As `optimizer_step`."""

    @abstractmethod
    def read(self, part: Part) -> NamedTensors:
        """The whole tensors of `host.names`, one after another. Only rank 0 needs to get any."""

    @abstractmethod
    def write(self, part: Part, tensors: NamedTensors) -> None:
        """The reverse of `read`. All ranks get all tensors, and must take them in this order."""

    @abstractmethod
    def optimizer_state(self) -> Mapping[str, torch.Tensor]:
        """By "<tensor>/<part>". Only rank 0 needs to get it."""

    @abstractmethod
    def load_optimizer_state(self, state: Mapping[str, torch.Tensor]) -> None:
        """All ranks get the whole state, after the weights have been written."""

    def prepare(self, emit: Callable[[dict[str, Any]], None]) -> None:
        for line in self.backend.describe(self.options, self.base):
            log.info(line)
        self.start()
        if self._host_is_old:
            self._update_host()
        else:  # All backends start from the same adapter.
            self.weights_changed()

    def check_packing(self, leaks: Callable[[], bool]) -> None:
        """Turns `packing` off if it changes results. `leaks` tries it on the real model."""
        if self.packing and (scales_by_place(self.host.base) or leaks()):
            reason = "packed samples would influence each other in this model"
            if self.options.packing == "on":
                raise YetoError("E_MODEL", reason, "--packing on", "use --packing off")
            log.info(f"packing is disabled: {reason}")
            self.packing = False

    def forward(self, samples: Sequence[Sample], reference: bool = False) -> list[Scores]:
        return self._score(samples, self.options.rollout_temperature, reference)

    def forward_backward(self, samples: Sequence[TrainingSample]) -> list[Scores]:
        check_samples([one.sample for one in samples], self.base.vocabulary)
        return self.accumulate(samples)

    def optimizer_step(self, denominator: float, lr: float) -> StepResult:
        self._host_is_old = True
        return self.step(denominator, lr)

    def read_gradients(self, into: Sequence[np.ndarray], factor: float) -> None:
        arrays = dict(zip(self._tensors, into, strict=True))
        for name, value in self.read("gradients"):
            if self.ranks.rank == 0:
                torch.from_numpy(arrays[name]).copy_(value).mul_(factor)

    def write_gradients(self, values: Sequence[np.ndarray], factor: float) -> None:
        tensors = self._from_first_rank(map(torch.from_numpy, values))
        self.write("gradients", ((name, value * factor) for name, value in tensors))

    def finish_round(self) -> None:
        self._update_host()

    def _update_host(self) -> None:
        if not self._host_is_old:
            return
        missing = set(self._tensors)
        for name, value in self.read("weights"):
            if name not in missing or value.shape != self._tensors[name].shape:
                raise self._mismatch(f"has the unexpected tensor {name} {list(value.shape)}")
            missing.remove(name)
            report_progress()
            if self.ranks.rank == 0:
                self._tensors[name].copy_(value)
        if missing and self.ranks.rank == 0:
            raise self._mismatch(f"lacks the tensor {min(missing)}")
        self._host_is_old = False

    def weights_changed(self) -> None:
        self.write("weights", self._from_first_rank(self._tensors.values()))
        self._host_is_old = False

    def parameters(self) -> TrainableModel:
        return self.host

    def state_dict(self) -> TrainerState:
        self._update_host()
        return TrainerState(self._tensors, self.optimizer_state())

    def load_state_dict(self, state: TrainerState) -> None:
        if self.ranks.rank == 0:
            self.host.assign([state.parameters[name] for name in self.host.names])
        self.weights_changed()
        if state.optimizer:
            self.load_optimizer_state(state.optimizer)

    def contents(self) -> Contents:
        return self._saver.contents()

    def save(self, folder: Path, trained: bool) -> None:
        self._saver.save(folder, trained, {})

    def save_config(self, folder: Path) -> bool:
        return self._saver.save_config(folder)

    def set_chat(self, stop_ids: Sequence[int], uses_template: bool) -> None:
        arguments = self.options.recipe.get("template_arg", ())
        serving = ServingFiles(self.base, self._tokenizer, stop_ids, uses_template, arguments)
        self._saver = replace(self._saver, serving=serving)

    def export(self, folder: Path, ids: Sequence[int]) -> Probe:
        weights = self._released_weights()
        self.ranks.first(lambda: self._servable.write(folder, weights))
        sample = probe_sample(ids)
        (scores,) = self._score([sample], 1.0, reference=False)
        merged = self.options.tuning != "full" and self.release_kind != "adapter"
        rounded = self._servable.dtype != (torch.float32 if merged else self.dtype)
        tolerance = ROUGH_PROBE if rounded else self.tolerance.probe
        return Probe(sample.ids.tolist(), scores.logprobs.tolist(), tolerance)

    def free_memory(self) -> None:
        device_kind(self.device.type).empty_cache()

    def _released_weights(self) -> Mapping[str, torch.Tensor]:
        self._update_host()
        return self._tensors

    def _score(
        self, samples: Sequence[Sample], temperature: float, reference: bool
    ) -> list[Scores]:
        check_samples(samples, self.base.vocabulary)
        untrained = [TrainingSample(one, np.zeros(one.loss_mask.sum())) for one in samples]
        return self.score(untrained, temperature, reference)

    def _from_first_rank(
        self, tensors: Iterable[torch.Tensor]
    ) -> Iterator[tuple[str, torch.Tensor]]:
        for name, tensor in zip(self._tensors, tensors, strict=True):
            value = tensor if self.ranks.rank == 0 else torch.empty_like(tensor)
            self.ranks.copy_(value)
            report_progress()
            yield name, value

    def _mismatch(self, problem: str) -> YetoError:
        backend = self.backend
        what = f"the model that {backend.name} built with {backend.island_backend} {problem}"
        return YetoError("E_MODEL", what, self.options.model, "use --rl-backend native")
