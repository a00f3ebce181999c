# SPDX-License-Identifier: Apache-2.0
"""--rl-backend native with --island-backend megatron."""

from collections.abc import Iterable, Sequence
from typing import Any

import torch
from megatron.core import parallel_state

from yeto.backends.megatron.stage import Stage
from yeto.backends.megatron.trainer import MegatronTrainerBase, configure_megatron
from yeto.backends.torch.model import TrainableModel
from yeto.decoder.head import Sampler
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.rl.algorithms import AlgorithmSpec
from yeto.rl.trainers.native import NativeTrainer
from yeto.rl.trainers.native_batch import Bin, PolicyBatch, collate
from yeto.rl.trainers.native_task import PolicyLoss, PolicyTask
from yeto.tasks.causal_lm._own_part import OwnPart, whole
from yeto.tasks.causal_lm.batch import Batch
from yeto.tasks.causal_lm.logprobs import TargetLogprobs
from yeto.tasks.causal_lm.megatron import MegatronCausalModel
from yeto.tasks.causal_lm.megatron_attention import attention_class
from yeto.tasks.causal_lm.megatron_logprobs import SplitHead


class _Logprobs(TargetLogprobs):
    """Begins with the hidden `states` that the pipeline has computed."""

    states: torch.Tensor

    def __init__(self, model: TrainableModel, stage: Stage) -> None:
        super().__init__(model.model, stage.chunk_bytes)
        self._stage = stage

    def _states(self, batch: Batch) -> tuple[torch.Tensor, OwnPart]:
        return vars(self).pop("states")[None], whole(batch)

    def _active_head(self) -> SplitHead:
        return SplitHead(self._stage.model, self._stage.chunk_bytes)


class _PipelineLoss(PolicyLoss):
    """A `PipelineLoss`. Only the ranks of the last stage get `scores`."""

    logprobs: _Logprobs

    def __init__(
        self, model: TrainableModel, stage: Stage, options: Options, spec: AlgorithmSpec
    ) -> None:
        super().__init__(model, options, spec)
        self.logprobs, self._stage = _Logprobs(model, stage), stage

    def run(self, batches: Sequence[PolicyBatch], train: bool) -> torch.Tensor:
        total = torch.zeros((), device=self._stage.device)

        def finish(number: int, states: torch.Tensor) -> torch.Tensor:
            self.logprobs.states = states
            loss = self(batches[number].to(states.device))
            total.add_(loss.detach())
            return loss

        self._stage.run([batch.inputs for batch in batches], finish, train)
        return total * self._stage.reports

    def score(self, batches: Iterable[PolicyBatch], sampler: Sampler) -> None:
        every = list(batches)

        def finish(number: int, states: torch.Tensor) -> None:
            self.logprobs.states = states
            self._forward(every[number].to(states.device), sampler)

        self._stage.publish()
        self._stage.run([batch.inputs for batch in every], finish, train=False)


class _Task(MegatronCausalModel, PolicyTask):
    def collate(self, sequences: Sequence[Bin]) -> PolicyBatch:
        return collate(sequences, packed=True)

    def _set_losses(self, ranks: Ranks, spec: AlgorithmSpec) -> None:
        options = self._options
        self.loss = self.reference_loss = _PipelineLoss(self.model, self.stage, options, spec)
        if spec.kl_coef and options.tuning == "full":
            frozen = Stage(options, self._base, attention_class(options))
            frozen.load_frozen()
            self.reference_loss = _PipelineLoss(self.model, frozen, options, spec)


class NativeMegatronTrainer(MegatronTrainerBase, NativeTrainer):
    _task: Any
    _task_class = _Task

    @classmethod
    def import_libraries(cls, options: Options) -> None:
        super().import_libraries(options)
        configure_megatron(options)

    def share_base(self) -> object:
        return None

    def free_memory(self) -> None:
        if (masters := self._task.stage.masters) is not None:
            masters.drop_gradients()
        parallel_state.get_global_memory_buffer().buffer.clear()
        super().free_memory()

    def _data_ranks(self) -> Ranks:
        ranks: Ranks = self._task.stage.data_ranks
        return ranks


TRAINER = NativeMegatronTrainer
