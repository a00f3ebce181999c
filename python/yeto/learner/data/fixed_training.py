# SPDX-License-Identifier: Apache-2.0
"""Training whose batches depend only on model, data, flags and seed.

src/yeto/config/auto_training.h chooses batch, epochs and rate. This module asks it, and then
divides the batch for this island's devices. A batch counts *samples*: examples, or packed sequences
if a flag gives it in those.
"""

import math
from dataclasses import dataclass, replace
from typing import Any

from yeto._core._model import ModelShape
from yeto._core.flags import TrainingRequest, automatic_training
from yeto._model_config import describe
from yeto.learner.data.step_size import (
    MICRO_BATCHES_PER_STEP,
    ONE_EXAMPLE,
    PASS_TOKENS_MIN,
    PIPELINE_DEPTH,
    StepSize,
    Training,
    is_batch_given,
)
from yeto.learner.dataset import Dataset, plan, planned_steps, step_bins
from yeto.learner.exchange.mode import ExchangeMode
from yeto.learner.options import AutomaticRate, Options

# A sequence has this much more space than a step of average examples needs, so that few steps take
# an extra pass.
_SPARE_CAPACITY = 1.5
# The syncer deals whole micro-batches, so an island may get this much more than its share.
_UNEVEN_SHARE_MAX = 1.1


@dataclass(frozen=True, kw_only=True)
class FixedTraining(Training):
    """`survey["bins"]` is the samples of an epoch. `size` only says how the `samples_at_once` of an
    average step are computed here. `options` has the learning rate."""

    samples_at_once: int  # A step of this island, or with gradient exchange a micro-batch.
    total_samples: int  # Of all epochs; 0 without that limit.
    data_steps: int  # The steps that they take.
    packs_samples: bool = False  # A sample is a packed sequence.
    sequence_multiple: int = 1  # So many sequences keep all devices equally busy.

    def step_of(self, position: int) -> range:
        """The positions of the optimizer step that has this one."""
        if self.trainer_warmup is None:
            first = position - position % self.batch
            return range(first, first + self.batch)
        epoch, offset = divmod(position, self.survey["bins"])
        first = position - offset % self.batch
        return range(first, min(first + self.batch, (epoch + 1) * self.survey["bins"]))

    @property
    def steps(self) -> int | None:
        steps = planned_steps(replace(self.options, seats=1, epochs=None), self.survey, self.batch)
        return min(filter(None, (steps, self.data_steps)), default=None)


def has_fixed_batches(options: Options) -> bool:
    """Islands that exchange weights have batches of their own, unless the flag counts examples."""
    has_one_optimizer = options.exchanges_gradients or options.seats == 1
    return options.recipe_has("FixedBatches") and bool(has_one_optimizer or options.batch_examples)


def _request_for(
    options: Options, survey: dict[str, Any], model: ModelShape | None
) -> TrainingRequest:
    request = TrainingRequest()
    request.is_full_tuning = options.tuning == "full"
    request.is_muon = options.optimizer == "muon"
    request.is_orpo = options.training_mode == "dpo" and "orpo" in options.loss_type
    request.examples = survey["samples"]
    request.follows_published_recipes = options.recipe_has("PublishedRates")
    request.beta = options.beta
    if model is not None:
        has_default_width = options.recipe_has("DefaultWidth")
        request.hidden_size = model.hidden if has_default_width else model.stated_hidden
        request.parameters = model.parameters
    return request


def with_published_rate(training: Training, data: Dataset) -> Training:
    """Islands that exchange weights have constant rates, which are too high for large models."""
    options = training.options
    is_tuned = options.kind.name == "sft" and options.tuning != "full"
    if options.exchanges_gradients or options.seats == 1 or is_tuned:
        return training
    if not options.recipe_has("PublishedRates") or not isinstance(options.inner_lr, AutomaticRate):
        return training
    request = _request_for(options, training.survey, describe(data.model_config))
    request.batch = max(1, round(training.batch_examples))
    highest = automatic_training(options.kind, request).lr * (options.lr_scale or 1)
    rate = AutomaticRate(min(options.inner_lr, highest))
    return replace(training, options=replace(options, inner_lr=rate))


def choose_training(
    options: Options,
    survey: dict[str, Any],
    model: ModelShape | None = None,
    saved: StepSize | None = None,
) -> FixedTraining:
    """Each sample is computed as a sequence of its own. `saved` is the step of a snapshot: flags
    that count per device must not change it on another machine."""
    request = _request_for(options, survey, model)
    request.min_batch = _min_batch(options)
    if options.batch_examples:
        request.batch = options.batch_examples
    elif is_batch_given(options):
        request.sequences = survey["bins"]
        request.batch = options.global_batch_size or _island_batch(options, survey) * options.seats
    if saved and not (options.batch_examples or options.exchanges_gradients):
        request.batch = saved.sequences
    if options.epochs != "auto":
        request.epochs = options.epochs or 0
    merges_weights = options.seats > 1 and not options.exchanges_gradients
    counts_steps = bool(options.epochs or options.local_steps) and not options.tokens
    conventions = options.recipe.get("conventions") if counts_steps and not merges_weights else None
    if conventions:
        request.conventions = conventions
    choice = automatic_training(options.kind, request)

    if options.epochs == "auto":
        options = replace(options, epochs=int(choice.epochs))
    follows_batch = options.recipe_has("RateFromBatch") and not merges_weights
    if follows_batch and isinstance(options.inner_lr, AutomaticRate):
        options = replace(options, inner_lr=AutomaticRate(choice.lr * (options.lr_scale or 1)))
    at_once = math.ceil(choice.batch / options.seats)
    if options.exchanges_gradients:
        at_once = _micro_batch(options, choice.batch, survey["tokens"] / survey["bins"])
    return FixedTraining(
        options,
        StepSize(at_once),
        survey,
        at_once * options.seats if merges_weights else choice.batch,
        samples_at_once=at_once,
        total_samples=choice.samples,
        data_steps=choice.steps,
        trainer_warmup=_trainer_warmup(options, request, choice.steps) if conventions else None,
    )


def _trainer_warmup(options: Options, request: TrainingRequest, data_steps: int) -> int:
    ratio = round(float(options.warmup), 12)  # As written in the file, before it became percent.
    steps: int = min(filter(None, (options.local_steps, data_steps)))
    if request.conventions != "axolotl":
        return options.warmup_steps or math.ceil(ratio * steps)
    if not data_steps:  # Axolotl's ratio refers to its default of one epoch, if that is shorter.
        request.epochs = 1
        steps = min(steps, automatic_training(options.kind, request).steps)
    warmup = int(ratio * steps)
    if options.warmup_steps:
        warmup = min(warmup, options.warmup_steps) if ratio else options.warmup_steps
    return 2 if warmup == 1 else warmup


def choose_text_training(
    options: Options, data: Dataset, packing: bool, saved: StepSize | None = None
) -> FixedTraining:
    """`packing` says whether this island can pack."""
    counts_sequences = is_batch_given(options) and not options.batch_examples
    # A model that cannot pack gets the steps of one that can, unless a flag counts its examples.
    may_pack = packing or (options.packing != "off" and options.micro_batch_size is None)
    if saved and saved.packs_samples is not None:  # Another device may have decided otherwise.
        may_pack = saved.packs_samples
    packs_samples = counts_sequences and may_pack
    survey = plan(options, data, packs_samples).survey()
    if saved and saved.sequence_tokens:  # That describes a device's sequences, and not a batch.
        saved = None
    training = choose_training(options, survey, describe(data.model_config), saved)
    samples = training.samples_at_once
    if packs_samples:
        size = StepSize(samples, 0 if packing else options.seq_len)
        return replace(training, size=size, packs_samples=True)
    if counts_sequences or (options.micro_batch_size and not packing):
        return training
    multiple = options.ranks * _sequences_per_rank(options)
    tokens = samples * survey["tokens"] / survey["samples"]
    sequences = multiple * math.ceil(tokens / (multiple * options.seq_len))
    capacity = min(options.seq_len, math.ceil(_SPARE_CAPACITY * tokens / sequences))
    size = StepSize(sequences, capacity) if sequences < samples else StepSize(samples, ONE_EXAMPLE)
    return replace(training, size=size, sequence_multiple=multiple)


def samples_per_island(training: Training) -> int:
    """The most that an island could compute at once. Before fixed batches, these are sequences."""
    if not isinstance(training, FixedTraining):
        return int(training.size.sequences)
    return math.ceil(training.batch / int(training.options.seats))


def samples_per_rank(training: Training) -> int:
    return math.ceil(samples_per_island(training) / int(training.options.ranks))


def with_min_micro_batch(training: Training, per_rank: int) -> Training:
    """With gradient exchange, a rank computes at least so many samples between two looks at the
    syncer, if a step has them. The steps stay the same."""
    ranks = training.options.ranks
    if not isinstance(training, FixedTraining) or not training.options.exchanges_gradients:
        return training
    share = samples_per_rank(training)
    per_rank = min(share, per_rank)
    if per_rank * ranks <= training.samples_at_once:
        return training
    while math.ceil(share / per_rank) * per_rank > _UNEVEN_SHARE_MAX * share:
        per_rank += 1
    island_share = math.ceil(training.batch / training.options.seats)
    return replace(training, samples_at_once=min(island_share, per_rank * ranks))


def _island_batch(options: Options, survey: dict[str, Any]) -> int:
    if options.is_diffusion:
        options = replace(options, grad_accum=options.grad_accum or 1)
    return step_bins(options, survey)


def _min_batch(options: Options) -> int:
    """A given micro-batch is filled. For a run that can move, `yeto launch` records that size."""
    if options.min_global_batch_size or options.exchange_mode is not ExchangeMode.WEIGHTS:
        return int(options.min_global_batch_size or 0)
    return int((options.micro_batch_size or 0) * options.ranks)


def _sequences_per_rank(options: Options) -> int:
    """The fewest that fill a given micro-batch, and a pipeline."""
    passes = PIPELINE_DEPTH if options.pipeline_parallel > 1 else 1
    return passes * int(options.micro_batch_size or 1)


def _micro_batch(options: Options, batch: int, sample_tokens: float) -> int:
    """The samples that all ranks of this island compute between two looks at the syncer."""
    share = math.ceil(batch / options.seats / options.ranks)
    least = _sequences_per_rank(options)
    if options.micro_batch_size is None:
        least *= max(1, round(PASS_TOKENS_MIN / sample_tokens))
    per_rank = min(share, least * max(1, share // (least * MICRO_BATCHES_PER_STEP)))
    return int(min(batch, per_rank * options.ranks))
