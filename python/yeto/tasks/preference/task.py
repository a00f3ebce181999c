# SPDX-License-Identifier: Apache-2.0
"""The `Task` of preference tuning. Model, data, packing and result are those of SFT."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch

from yeto.backends.torch._context_parallel import distinct, group_of, whole
from yeto.backends.torch.autoscale import MicroBatches
from yeto.backends.torch.model import disable_dropout
from yeto.learner.batches import Step
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.learner.snapshots.recipe import recipe
from yeto.tasks.causal_lm.task import CausalLM
from yeto.tasks.preference.check import (
    check,
    loss_weights,
    needs_reference,
    trains_prompts,
    warnings,
)
from yeto.tasks.preference.examples import LabelledExamples
from yeto.tasks.preference.loss import AnswerBatch, DpoLoss, KtoLoss
from yeto.tasks.preference.reference import ReferenceSums, ReferenceWeights

# Every island estimates the KL divergence from the same first samples of the global batch.
_KL_SAMPLES = 32


class PreferenceTask(CausalLM):
    loss: DpoLoss | KtoLoss
    has_reference = True
    _constant_weights: Callable[[], AbstractContextManager[None]] = nullcontext
    _examples: LabelledExamples | None = None
    _kl_positions: Sequence[int] | None = None  # The global batch whose estimate the loss has.

    @classmethod
    def check(cls, options: Options) -> dict[str, Any]:
        return check(options)

    def _set_loss(self) -> None:
        options = self.data.training.options
        loss_weights(options)
        self.has_reference = needs_reference(options)
        if options.training_mode == "kto":
            self._examples = LabelledExamples(options, self.dataset)
        for warning in warnings(options, self._examples):
            log.warning(warning)
        self.loss = (KtoLoss if self._examples else DpoLoss)(self.model, options)
        self._reference: dict[int, float] = {}  # The sums of the current step, by row.
        self._choose_kernels(self.model, self.loss.logprobs, self._inputs(self.longest[-1:]))
        disable_dropout(self.model.model)
        if trains_prompts(options):
            self.loss.chosen_row_length = 1.0  # For probes of memory, until the first step.

    def set_reference(
        self, adapter: Sequence[np.ndarray] | None, base: str, spare: Sequence[torch.Tensor]
    ) -> None:
        options, model = self.data.training.options, self.model
        folder = Path(options.out_dir, "reference")
        self._weights = ReferenceWeights(model, adapter, spare, folder, self._ranks)
        # The recipe has the quantization, the adapter's form and how rows are cut.
        settings = recipe(options, self.data.digests())
        neighbours = self._examples and sha256(self._examples.neighbours.data).digest()
        key = base, self._weights.digests, settings, neighbours, model.dtype, model.device.type
        self._sums = ReferenceSums(folder, key)

    def begin_step(self, step: Step, ranks: Ranks, size: int) -> None:
        if self.model.base.get_input_embeddings().training:  # An evaluation has turned it on.
            disable_dropout(self.model.model)
        size = self._most(size)  # The ranks' held-out batches may differ.
        own = step.bins[ranks.rank :: ranks.size]
        if isinstance(self.loss, DpoLoss):
            if self.has_reference:
                self._find_reference([own], size)
            if trains_prompts(self._options):
                self.loss.chosen_row_length = fmean(_row_lengths(_global_batch(step))[::2]) - 1
            if "sft" in dict(loss_weights(self._options)):
                self.loss.chosen_length = fmean(_lengths(_global_batch(step))[::2])
            return
        assert self._examples is not None
        is_known = step.step_positions == self._kl_positions
        if all(ranks.gather(is_known)):
            self._find_reference([own], size)
            return
        mismatched = self._mismatched(self._examples, step, ranks)
        self._find_reference([own, mismatched], size)
        policy = self._score(mismatched, size)
        own_ratios = [policy[row] - self._reference[row] for row in _rows(distinct(mismatched))]
        ratios = np.concatenate(ranks.gather(own_ratios))
        finite = ratios[np.isfinite(ratios)]  # A bad row must not spoil the loss of the others.
        self.loss.kl = max(0.0, float(finite.mean())) if finite.size else 0.0
        is_part = step.order is not None and self._options.exchanges_gradients
        self._kl_positions = step.step_positions if is_part else None

    def _mismatched(self, examples: LabelledExamples, step: Step, ranks: Ranks) -> list[Any]:
        """This rank's sequences for the estimate of the KL divergence."""
        group, own = self.row_group, slice(ranks.rank, None, ranks.size)
        if ranks.size == 1 and (group := group_of(step.bins)):  # A held-out batch of this group.
            return [group.own(one) for one in examples.mismatched(whole(step.bins), True)]
        estimated = _global_batch(step, _KL_SAMPLES)
        if group is None:
            return examples.mismatched(estimated[own], self.packing)
        every = examples.mismatched(estimated, self.packing)
        long = group.spread([one for one in every if group.takes(one)])
        return [*long, *(one for one in every if not group.takes(one))][own]

    def collate(self, sequences: Sequence[Any]) -> AnswerBatch:
        rows = _rows(sequences)
        batch = AnswerBatch(
            self._inputs(sequences),
            _lengths(sequences),
            [self._reference.get(row, 0.0) for row in rows],  # A probe of memory has none.
            [self.dataset.cache.is_rejected(row) for row in rows],
            sum(one.weight_sum for one in whole(sequences)),
        )
        if trains_prompts(self._options):
            return _with_chosen_prompts(batch, _row_lengths(sequences))
        return batch

    def use_constant_weights(self, context: Callable[[], AbstractContextManager[None]]) -> None:
        self._constant_weights = context

    def _find_reference(self, groups: list[list[Any]], size: int) -> None:
        """Each group is batched as it is for the policy, so that both round alike."""
        known = self._reference = self._sums.read(row for some in groups for row in _rows(some))

        def is_missing(sequence: Any) -> bool:
            count, group = len(set(_rows([sequence])) - known.keys()), group_of([sequence])
            return (group.most(count) if group else count) > 0  # Ranks read at different times.

        missing = [list(filter(is_missing, some)) for some in groups]
        if self._most(sum(map(len, missing))):
            with self._weights.in_model(), self._constant_weights():
                for some in missing:
                    known.update(self._score(some, size) | known)
            self._sums.write(known)

    def _score(self, sequences: list[Any], size: int) -> dict[int, float]:
        """The log-prob of each row's answer, without gradients."""

        def collate(some: Sequence[Any]) -> AnswerBatch:
            return AnswerBatch(self._inputs(some), _lengths(some), [], [], 0.0)

        def score(batch: AnswerBatch) -> torch.Tensor:
            return self.loss.sums(batch.inputs.to(self.model.device), batch.lengths)

        filler = self.row_group.own(self.longest[-1]) if self.row_group else self.longest[-1]
        most = [filler] * self._most(len(sequences)) if self.model.sharded else []
        sequences = sorted(sequences, key=lambda one: bool(group_of([one])))  # Split ones go last.
        parts = MicroBatches(size, collate, self.model.sharded).infer(score, sequences, most)
        sums = (value for part in parts for value in part.tolist())
        return dict(zip(_rows(sequences), sums, strict=True))

    def _most(self, count: int) -> int:
        """Ranks that share a model do the same number of passes."""
        return int(max(self._ranks.gather(count))) if self.model.sharded else count


def _global_batch(step: Step, most: int | None = None) -> list[Any]:
    """The sequences of the whole optimizer step, or of its first `most` examples."""
    if step.order is None:
        return distinct(step.bins)
    return step.order.sequences(step.order.at(step.step_positions[:most]))


def _rows(sequences: Sequence[Any]) -> list[int]:
    return [row for one in whole(sequences) for row in one.rows]


def _lengths(sequences: Sequence[Any]) -> list[int]:
    """The number of targets of each row."""
    by_sequence = (np.split(one.weights, one.cu_seqlens[1:-1]) for one in whole(sequences))
    rows = (row for some in by_sequence for row in some)
    return [int(np.count_nonzero(weights)) for weights in rows]


def _row_lengths(sequences: Sequence[Any]) -> list[int]:
    return [int(length) for one in whole(sequences) for length in np.diff(one.cu_seqlens)]


def _with_chosen_prompts(batch: AnswerBatch, row_lengths: list[int]) -> AnswerBatch:
    """Makes all tokens of the chosen rows targets, except for their first and their images."""
    inputs = batch.inputs
    ids = inputs.ids.flatten()
    starts = inputs.cu_seqlens or range(0, len(ids), inputs.ids.shape[1])
    is_prompt = torch.zeros(len(ids), dtype=torch.bool)  # By the position that predicts a token.
    for start, length in zip(starts[::2], row_lengths[::2], strict=False):
        is_prompt[start : start + length - 1] = True
    for image in inputs.images:
        is_prompt[image.tokens - 1] = False
    is_prompt[inputs.positions] = False
    positions = torch.cat([inputs.positions, is_prompt.nonzero()[:, 0]]).sort().values
    inputs = replace(inputs, positions=positions, labels=ids[positions + 1], weights=None)
    return replace(batch, inputs=inputs, is_prompt=is_prompt[positions])


TASK = PreferenceTask
