# SPDX-License-Identifier: Apache-2.0
"""--rl-backend native: the PyTorch backend of supervised training, with a policy-gradient task."""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from yeto.backends.torch._sizing import RankStep
from yeto.backends.torch.offload import offload, restore
from yeto.backends.torch.shard import gather_rows
from yeto.backends.torch.trainer import TorchTrainerBase
from yeto.decoder.head import Sampler
from yeto.learner.base import stored_format
from yeto.learner.batches import Work
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.learner.trainer import StepResult, TrainerState
from yeto.rl.algorithms import AlgorithmSpec
from yeto.rl.ports import Probe
from yeto.rl.samples import Sample
from yeto.rl.trainers.native_batch import Bin, distribute
from yeto.rl.trainers.native_task import ImagePolicyTask, PolicyLoss, PolicyTask
from yeto.rl.trainers.port import (
    ROUGH_PROBE,
    PolicyTrainer,
    Scores,
    TrainingSample,
    check_samples,
    tolerance_for,
)
from yeto.rl.trainers.servable import ServableWeights, probe_sample

_BIN_TOKENS_MIN = 2048  # Shorter packed sequences would make more passes than needed.
_PASS_BINS_MAX = 8
_PROBE_TOKENS = 512
_SLEEPING_SERVER_BYTES = 1.5e9  # A little above `asleep_bytes` in fleet/plan/rl_speed.cc.


class NativeTrainer(TorchTrainerBase[PolicyTask], PolicyTrainer):
    _task_class = PolicyTask
    _shares_base = False

    @classmethod
    def import_libraries(cls, options: Options) -> None:
        PolicyTask.import_libraries(options)

    @classmethod
    def for_images(cls, options: Options, ranks: Ranks, spec: AlgorithmSpec) -> PolicyTrainer:
        return _ImageTrainer(options, ranks, spec)

    def __init__(self, options: Options, ranks: Ranks, spec: AlgorithmSpec) -> None:
        if options.micro_batch_size is None:
            options = replace(options, seq_len=max(options.seq_len, _BIN_TOKENS_MIN))
        self._load(options, ranks, self._task_class.fetch, partial(self._task_class, spec=spec))
        self._loss = self._task.loss
        self._servable = ServableWeights(options, self._model, self.base)
        self.release_kind = self._servable.kind
        self.tolerance = tolerance_for(options, self._servable.dtype == torch.float32)

    def forward(self, samples: Sequence[Sample], reference: bool = False) -> list[Scores]:
        restore()
        if not reference:
            return self._score(samples, self._loss, self._loss.sampler)
        with self._task.reference() as loss:
            return self._score(samples, loss, Sampler(loss.sampler.temperature))

    def forward_backward(self, samples: Sequence[TrainingSample]) -> list[Scores]:
        restore()
        self._passes.run(self._optimizer, *self._bins(samples))
        return self._collect(self._loss)

    def optimizer_step(self, denominator: float, lr: float) -> StepResult:
        restore()
        scale = self._optimizer.scale.value
        result = self._passes.apply(self._optimizer, Work(0, 0, denominator), lr)
        if result.applied and self._loss.value_head is not None:
            self._loss.value_head.step(denominator * scale)
        return result

    def read_gradients(self, into: Sequence[np.ndarray], factor: float) -> None:
        restore()
        for gradient, array in zip(self._optimizer.gradients(), into, strict=False):
            torch.from_numpy(array).copy_(gradient).mul_(factor / self._optimizer.scale.value)

    def write_gradients(self, values: Sequence[np.ndarray], factor: float) -> None:
        restore()
        for gradient, array in zip(self._optimizer.gradients(), values, strict=False):
            gradient.copy_(torch.from_numpy(array)).mul_(factor * self._optimizer.scale.value)

    def state_dict(self) -> TrainerState:
        restore()
        state, head = super().state_dict(), self._loss.value_head
        if head is None:
            return state
        return replace(state, values={**state.values, "value_head": head.state()})

    def load_state_dict(self, saved: TrainerState) -> None:
        restore()
        super().load_state_dict(saved)
        if self._loss.value_head is not None and "value_head" in saved.values:
            self._loss.value_head.restore(saved.values["value_head"])

    def set_chat(self, stop_ids: Sequence[int], uses_template: bool) -> None:
        self._task.set_chat(stop_ids, uses_template)

    def share_base(self) -> object:
        from yeto.engines.hf_model import Model, NotShared  # It imports Transformers.

        model, options, base = self._model, self._options, self.base
        if self._ranks.size > 1 or options.base_quantization == "nf4" or stored_format(base):
            return None
        named = model.base.named_parameters(remove_duplicate=False)
        frozen = {k.replace(".base_layer", ""): one for k, one in named if not one.requires_grad}
        # Unlike `model.device`, a tensor's has an index, which the engine's thread needs.
        device, dtype = str(model.tensors[0].device), str(model.dtype).removeprefix("torch.")
        try:
            shared = Model(base.path, device, dtype, options.trust_remote_code, frozen)
        except NotShared as why:
            log.info(f"the engine gets its own copy of the base model, because {why}")
            return None
        log.info("the engine shares the base model with the trainer")
        self._shares_base = True
        return shared

    def free_memory(self) -> None:
        if self._shares_base:  # The adapter and its optimizer state are small enough to stay too.
            self._kind.empty_cache()
        else:
            offload(self._model.device, self)

    def export(self, folder: Path, ids: Sequence[int]) -> Probe:
        return self.export_with_images(folder, probe_sample(ids))

    def export_with_images(self, folder: Path, sample: Sample) -> Probe:
        restore()
        model = self._model
        uniform = model.rows and len(self._servable.whole.dtypes()) == 1
        dtype = self._servable.dtype if uniform else torch.float32
        gathered = gather_rows(model.rows, self._ranks, folder.parent, dtype)
        tensors = gathered or dict(zip(model.names, model.tensors, strict=True))
        self._ranks.first(lambda: self._servable.write(folder, tensors))
        with self._as_released() as tolerance:
            (scores,) = self._score([sample], self._loss, Sampler())
        ids = sample.ids[sample.loss_mask.argmax() - 1 :]
        return Probe(ids.tolist(), scores.logprobs.tolist(), tolerance)

    @contextmanager
    def _as_released(self) -> Iterator[float]:
        """Rounds the weights as the release does, where that is possible, and gives the probe's
        tolerance. Rounding is not noise: it drops every update below half a unit of bf16."""
        model, dtype = self._model, self._servable.dtype
        if self._options.tuning != "full":
            rounded = self.release_kind != "adapter" and dtype != torch.float32
            yield ROUGH_PROBE if rounded else self.tolerance.probe
        elif dtype == model.dtype:
            yield self.tolerance.probe
        else:
            exact = model.dtype == torch.float32 and len(self._servable.whole.dtypes()) == 1
            saved = [tensor.detach().to("cpu", copy=True) for tensor in model.tensors]
            try:
                for tensor in model.tensors:
                    tensor.data.copy_(tensor.data.to(dtype))
                yield tolerance_for(self._options, exact).probe
            finally:
                model.assign(saved)

    def _find_micro_batch_size(self, emit: Callable[[dict[str, Any]], None]) -> int:
        """By the estimate, since the samples are not known yet. Running out of memory halves it."""
        options, sizing = self._options, self._sizing
        tokens = math.ceil(self._rank_tokens(options.seq_len))
        if not sizing.has_estimate:
            takes_one = self._kind.is_host or self._model.sharded
            return int(options.micro_batch_size or (1 if takes_one else _PASS_BINS_MAX))
        # A sleeping server keeps its workspace, which --deterministic doubles, and two adapters.
        server = (2 if options.deterministic else 1) * _SLEEPING_SERVER_BYTES
        adapters = 0 if options.tuning == "full" else 4 * self._model.trainable
        if options.rl_placement == "colocated":
            sizing.reserve((2 if options.teacher else 1) * server + adapters)
        if (
            self._task.reference_loss is not self._loss and not self._model.sharded
        ):  # FSDP measures it.
            sizing.reserve(4 * self._model.trainable)
        # Padded bins of different lengths would be padded to the longest of the pass.
        bins = options.micro_batch_size or (_PASS_BINS_MAX if self._task.packing else 1)
        plan = sizing.plan(RankStep(bins, tokens, tokens), (options.micro_batch_size or 0) * tokens)
        return int(min(self._ranks.gather(plan.capacity // tokens)))

    def _probe_sequences(self) -> Sequence[Bin]:
        ids = np.zeros(min(_PROBE_TOKENS, self._options.seq_len), np.int32)
        sample = Sample(ids, np.arange(len(ids)) > 0, np.zeros(len(ids), np.float32), ())
        return distribute([TrainingSample(sample, np.zeros(len(ids) - 1))], 1, 0, True)[0]

    def _bins(self, samples: Sequence[TrainingSample]) -> tuple[list[Bin], list[Bin]]:
        """This rank's, and with FSDP those of the rank that has most: all make as many passes."""
        vocabulary = self._model.base.get_input_embeddings().weight.shape[0]
        check_samples([one.sample for one in samples], vocabulary)
        bin_tokens = 0 if self._options.micro_batch_size else self._options.seq_len
        ranks = self._data_ranks()
        task = self._task
        shares = distribute(
            samples, ranks.size, bin_tokens, task.packing, task.repeat_cost, task.row_group
        )
        most = max(shares, key=self._passes.count) if self._model.sharded else []
        return shares[ranks.rank], most

    def _data_ranks(self) -> Ranks:
        """Those that get different samples."""
        return self._ranks

    def _score(self, samples: Sequence[Sample], loss: PolicyLoss, sampler: Sampler) -> list[Scores]:
        untrained = [TrainingSample(one, np.zeros(one.loss_mask.sum())) for one in samples]
        loss.score(self._passes.batches(*self._bins(untrained)), sampler)
        return self._collect(loss)

    def _collect(self, loss: PolicyLoss) -> list[Scores]:
        found = {k: one for part in self._ranks.gather(loss.scores) for k, one in part.items()}
        loss.scores = {}
        return [found[number] for number in range(len(found))]


class _ImageTrainer(NativeTrainer):
    _task_class = ImagePolicyTask


TRAINER = NativeTrainer
