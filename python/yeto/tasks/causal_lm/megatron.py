# SPDX-License-Identifier: Apache-2.0
"""The `Task` that fine-tunes a causal language model with the Megatron-Core backend."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch

from yeto.backends.chat import NEW_TOKENS_MAX, REPETITION_PENALTY, Chat
from yeto.backends.megatron.layout import check_model, check_vocabulary
from yeto.backends.megatron.lora import attach_adapters
from yeto.backends.megatron.model import has_transformer_engine
from yeto.backends.megatron.reference import compare_with_transformers
from yeto.backends.megatron.stage import Stage, join_groups
from yeto.backends.megatron.task import SplitModel
from yeto.backends.pretrained import token_count
from yeto.backends.torch.devices import choose_device
from yeto.backends.torch.model import set_first_values
from yeto.learner.base import BaseFolder, open_model
from yeto.learner.log import log
from yeto.learner.model.start_model import start_model
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.tasks.causal_lm import _megatron_experts
from yeto.tasks.causal_lm.batch import Batch, pack
from yeto.tasks.causal_lm.megatron_attention import attention_class
from yeto.tasks.causal_lm.model import (
    describe,
    empty_model,
    inherit_from_parent,
    load_skeleton,
    tensor_kind,
    trained_tensors,
)
from yeto.tasks.causal_lm.task import CausalLM, CausalModel


class MegatronCausalModel(CausalModel):
    stage: Stage

    @classmethod
    def fetch(cls, options: Options) -> BaseFolder:
        check_model(options, open_model(options, fetch_weights=False))
        return super().fetch(options)

    def _load_weights(self, options: Options, base: BaseFolder, ranks: Ranks) -> None:
        check_vocabulary(options, base, token_count(self.tokenizer))
        float32 = choose_device(options)[1] == torch.float32
        start = start_model(options, base, inherit_from_parent(options, base), float32)
        join_groups(options, ranks)
        self.stage = stage = Stage(options, start, attention_class(options))
        if options.tuning == "full":
            self.model = _with_master_weights(options, base, stage, ranks)
        else:
            self.model = _with_adapter(options, base, stage)
        self.packing = options.packing != "off"
        log.info(describe(self.model, base))
        engine = "with" if has_transformer_engine() else "without"
        log.info(
            f"Megatron-Core {engine} Transformer Engine: "
            f"tensor parallel {options.tensor_parallel}, pipeline parallel "
            f"{options.pipeline_parallel}, expert parallel {options.expert_parallel}, "
            f"data parallel {stage.data_ranks.size}"
        )
        self.kernels = _megatron_experts.install(stage.model, self.model.base)
        self.kernels.report(stage.device)
        difference = compare_with_transformers(stage, ranks)
        log.info(f"all layers match Transformers; largest relative difference {difference:.1e}")


def _with_adapter(options: Options, base: BaseFolder, stage: Stage) -> SplitModel:
    host = load_skeleton(options, base, stage.dtype)
    set_first_values(dict(zip(host.names, host.tensors, strict=True)), options.seed, stage.device)
    stage.load_frozen()
    dropout = 0.0 if options.is_rl else options.lora_dropout
    attach_adapters(stage.model, host.base, stage.shapes, dropout)
    return SplitModel(**vars(replace(host, device=stage.device, packs=True)))


def _with_master_weights(
    options: Options, base: BaseFolder, stage: Stage, ranks: Ranks
) -> SplitModel:
    model, _ = empty_model(options, base)
    named = dict(sorted(trained_tensors(model).items()))
    masters = stage.load_trained({name: tuple(one.shape) for name, one in named.items()}, ranks)
    return SplitModel(
        model,
        list(named),
        masters.tensors,
        [tensor_kind(name) for name in named],
        [],
        stage.device,
        stage.dtype,
        None if stage.dtype == torch.float32 else stage.dtype,
        packs=True,
        slices=masters.slices,
        parameters=list(named.values()),
    )


class CrossEntropy:
    """The `PipelineLoss` of supervised training."""

    def __init__(self, stage: Stage) -> None:
        self._stage, self._scale = stage, 1.0

    def scale_gradients(self, factor: float) -> None:
        self._scale = factor

    def run(self, batches: Sequence[Batch], train: bool) -> torch.Tensor:
        zero = torch.zeros((), device=self._stage.device)
        return sum((one.sum() for one in self._losses(batches, train).values()), zero)

    def example_losses(self, batches: Sequence[Batch]) -> list[list[float]]:
        """Of the rows of each batch. It is empty on the ranks that do not report the loss."""
        losses = sorted(self._losses(batches, train=False).items())
        return [batches[number].sums_by_row(each).tolist() for number, each in losses]

    def _losses(self, batches: Sequence[Batch], train: bool) -> dict[int, torch.Tensor]:
        """Of each target, by the number of its batch."""
        stage = self._stage
        losses: dict[int, torch.Tensor] = {}

        def finish(number: int, states: torch.Tensor) -> torch.Tensor:
            batch = batches[number].to(stage.device)
            weights = torch.ones_like(batch.labels) if batch.weights is None else batch.weights
            hidden = states.index_select(0, batch.positions)
            each, scalar = stage.cross_entropy(hidden, batch.labels, weights.float(), self._scale)
            losses[number] = each
            return scalar

        stage.run(batches, finish, train)
        return losses if stage.reports else {}


class MegatronCausalLM(MegatronCausalModel, CausalLM):
    loss: Any

    def __init__(self, options: Options, base: BaseFolder, ranks: Ranks) -> None:
        self._ranks = ranks
        super().__init__(options, base, ranks)

    def collate(self, sequences: Sequence[Any]) -> Batch:
        """Also with --packing off, which then only decides what a step consists of."""
        return pack(sequences)

    def sample(self, prompt: str) -> str:
        """As `Speaker.answer`."""
        chat = Chat(self._base, self._options.recipe, self._saver.serving.template_fit)
        ids = chat.prompt_ids(prompt)
        begin = len(ids)
        self.stage.publish()
        for _ in range(NEW_TOKENS_MAX):
            logits = self._logits(ids)
            seen = logits[ids]
            logits[ids] = torch.minimum(seen * REPETITION_PENALTY, seen / REPETITION_PENALTY)
            ids.append(int(logits.argmax()))
            if ids[-1] in chat.stop_ids:
                break
        return chat.decode(ids[begin:])

    def _set_loss(self) -> None:
        self.loss = CrossEntropy(self.stage)

    def _logits(self, ids: list[int]) -> torch.Tensor:
        """Of the next token, on all ranks. There is no cache, so each token takes a whole pass."""
        stage, none = self.stage, torch.zeros(0, dtype=torch.int64)
        rows = Batch(torch.tensor([ids]), none, none, len(ids), (), cu_seqlens=(0, len(ids)))
        logits = torch.zeros(self._base.vocabulary)

        def finish(_: int, states: torch.Tensor) -> None:
            found = stage.logits(states[len(ids) - 1 : len(ids)])
            if stage.reports and stage.data_ranks.rank == 0:
                logits.copy_(found[0])

        stage.run([rows], finish, train=False)
        self._ranks.sum_(logits)
        return logits


TASK = MegatronCausalLM
