# SPDX-License-Identifier: Apache-2.0
"""The size of an optimizer step and the number of epochs, for islands that exchange weights and for
recipe versions 1 to 3. fixed_training.py has the other runs.

A step of four full sequences holds hundreds of short examples, so a small data set would be over
after a few steps. It gets steps of a few examples instead. The size depends on the data and not on
the limits, so it stays the same when a run is made longer.
"""

import math
from dataclasses import dataclass, field, replace
from typing import Any

from yeto.learner.dataset import FULL_GRAD_ACCUM, Dataset, plan, planned_steps, step_bins
from yeto.learner.options import Options

# The examples of one step of all islands together. This is half of the batch of Transformers'
# Trainer, because islands that each see a part of a batch need more steps to learn as much.
_EXAMPLES_PER_STEP = 4
# Steps shrink to reach the first number, and grow to their full size to stay below the second.
_EPOCH_STEPS_MIN, _EPOCH_STEPS_MAX = 32, 500
# --epochs auto repeats the data only as long as that gives at most so many examples.
_REPEATED_EXAMPLES_MAX = 6000
_STEPS_TO_LEARN = 20
# The automatic global batch is cut into so many sequences, if it has the examples for them.
_GLOBAL_BATCH_MIN, _GLOBAL_BATCH_MAX = 8, 128
# The syncer balances islands, and fills their round trips, in whole micro-batches.
MICRO_BATCHES_PER_STEP = 8
PASS_TOKENS_MIN = 1024  # A shorter pass leaves much of a GPU unused.
PIPELINE_DEPTH = 4  # Passes per rank, so that a pipeline is mostly full.
_BATCH_FLAGS = "batch_examples", "global_batch_size", "batch_tokens", "grad_accum"
# As `sequence_tokens`: no second example fits into a sequence.
ONE_EXAMPLE = 1


@dataclass(frozen=True)
class StepSize:
    """An island's optimizer step on all its ranks."""

    sequences: int
    # Sequences are filled only up to so many tokens; see `bin_tokens` of `Plan`. 0: no such limit.
    sequence_tokens: int = 0
    _packs_samples: bool | None = None  # Release 0.3.0 gave the argument this name.

    @property
    def packs_samples(self) -> bool | None:
        """As in `FixedTraining`, if this comes from a snapshot."""
        return self._packs_samples


@dataclass(frozen=True)
class Training:
    """How the data is trained. `options` has a number in place of --epochs auto, and `survey` is
    that of a plan with steps of `size`. With --exchange gradients, `size` is a micro-batch, and
    an optimizer step has `global_batch` sequences on all islands together."""

    options: Options
    size: StepSize
    survey: dict[str, Any]
    global_batch: int | None = None
    # With --conventions: that trainer's warmup steps. No batch then spans two epochs.
    trainer_warmup: int | None = field(default=None, kw_only=True)

    @property
    def batch(self) -> int:
        """The sequences of an optimizer step."""
        return self.global_batch or self.size.sequences

    @property
    def batch_examples(self) -> float:
        """The examples of an average step, on all islands together."""
        islands = 1 if self.global_batch else self.options.seats
        return float(islands * self.batch * self.survey["samples"] / self.survey["bins"])

    @property
    def warmup_steps(self) -> int | None:
        """None where the warmup is a share of the run."""
        return self.options.warmup_steps if self.trainer_warmup is None else self.trainer_warmup

    @property
    def data_tokens(self) -> int | None:
        """In all epochs."""
        epochs = self.options.epochs
        return None if epochs is None else math.ceil(epochs * self.survey["tokens"])

    @property
    def steps(self) -> int | None:
        """Of each island, nearly; None where only the syncer ends the run."""
        options = replace(self.options, seats=1) if self.global_batch else self.options
        return planned_steps(options, self.survey, self.batch)

    def gradient_facts(self) -> dict[str, Any]:
        """The keys of yeto.check/1 that describe a run with --exchange gradients."""
        options, survey = self.options, self.survey
        return {
            "gradient_batch_samples": self.batch,
            "gradient_batch_tokens": round(self.batch * survey["tokens"] / survey["bins"]),
            "gradient_batch_is_per_island": is_batch_given(options)
            and not (options.global_batch_size or options.batch_examples),
        }

    def check_facts(self) -> dict[str, Any]:
        """The keys of yeto.check/1 that describe this training."""
        survey = self.survey
        return {
            "steps": self.steps,
            "epochs": self.options.epochs,
            "training": self.describe(),
            "epoch_examples": survey["samples"],
            "epoch_tokens": survey["tokens"],
            "batch_examples": self.batch_examples,
            "learning_rate": self.options.inner_lr,
        }

    def describe(self) -> str:
        options, survey, parts = self.options, self.survey, []
        if options.epochs is not None:
            parts.append(_counted(options.epochs, "epoch"))
        if self.steps is not None:
            whose = "" if self.global_batch else " per island"
            parts.append(f"about {_counted(self.steps, 'optimizer step')}{whose}")
        share = self.batch / survey["bins"]
        examples = _counted(round(share * survey["samples"]), "example")
        parts.append(f"about {examples} ({round(share * survey['tokens']):,} tokens) per step")
        if options.warmup_steps:
            warmup = f"{_counted(self.warmup_steps or 0, 'step')} of"
        else:
            warmup = f"{100 * options.warmup:g} %" if options.warmup else "no"
        rate = f"peak learning rate {options.inner_lr:g}, {warmup} warmup, {options.schedule}"
        return f"{', '.join(parts)}; {rate} schedule"

    def warnings(self) -> list[str]:
        steps, options, out = self.steps, self.options, []
        if options.recipe.get("conventions") and self.trainer_warmup is None:
            out.append(
                f"steps and rates are not those of {options.recipe['conventions']}: that needs one "
                "island or --exchange gradients, and a length in epochs or steps"
            )
        if steps is not None and steps < _STEPS_TO_LEARN:
            limits = [n for n in ("epochs", "tokens", "local_steps") if getattr(options, n)]
            advice = "raise " + " and ".join(f"--{name.replace('_', '-')}" for name in limits)
            sizes = [name for name in _BATCH_FLAGS if getattr(options, name)]
            who = "it" if self.global_batch else "each island"
            if sizes and steps != options.local_steps:
                advice += f", or remove --{sizes[0].replace('_', '-')} to get smaller steps"
            out.append(
                f"the run may be too short to learn: {who} makes about "
                f"{_counted(steps, 'optimizer step')}; {advice}"
            )
        if steps is not None and (self.warmup_steps or 0) > steps:
            out.append(
                f"--warmup-steps {options.warmup_steps} is longer than the run, so the learning "
                "rate never reaches its peak"
            )
        return out + self._packed_batch_warnings()

    def _packed_batch_warnings(self) -> list[str]:
        """In TRL, the same two flags count examples."""
        options = self.options
        examples_per_sequence = self.survey["samples"] / self.survey["bins"]
        passes = options.grad_accum if options.recipe_has("StepSizeFromData") else None
        is_overridden = options.batch_examples or options.global_batch_size
        if not passes or is_overridden or examples_per_sequence <= 2:
            return []
        expected = (options.micro_batch_size or 1) * passes * options.ranks * options.seats
        return [
            "--gradient-accumulation-steps and --micro-batch-size count packed sequences, so a "
            f"step has about {round(self.batch_examples):,} examples. In TRL they count examples; "
            f"for steps of {_counted(expected, 'example')}, replace them with "
            f"--batch-examples {expected}"
        ]


def plan_training(
    options: Options, data: Dataset, rows: Any, packing: bool, saved: StepSize | None = None
) -> Training:
    """`rows` is `plan(options, data, packing)`. `saved` is the step size of a snapshot."""
    automatic, gradients = not is_batch_given(options), options.exchanges_gradients
    if options.epochs == "auto":
        # A third epoch of such small steps overfits, unless many islands share the examples.
        most = 2 if options.seats <= 2 or gradients else 3
        if (options.lr_scale or 1) > 1:  # At a higher rate, repeated examples overfit much more.
            most = 1
        repeats = min(most, _REPEATED_EXAMPLES_MAX // rows.rows) if automatic else 1
        options = replace(options, epochs=max(1, repeats))
    if gradients:  # An island without a snapshot must find the same global batch.
        size = _global_size_for(options, rows, packing) if automatic else None
    else:
        size = saved or (_size_for(options, rows, packing) if automatic else None)
    if automatic and size is not None and size is not saved and options.min_global_batch_size:
        islands = 1 if gradients else options.seats
        size = _with_min_sequences(size, math.ceil(options.min_global_batch_size / islands), rows)
    if size is not None:
        tokens = size.sequence_tokens
    else:  # A model that cannot pack gets as many tokens per step as one that can.
        falls_back = (
            not packing and options.packing != "off" and options.recipe_has("StepSizeFromData")
        )
        tokens = options.seq_len if falls_back and options.micro_batch_size is None else 0
    survey = (plan(options, data, packing, sequence_tokens=tokens) if tokens else rows).survey()
    if gradients:
        size = size or StepSize(step_bins(options, survey) * options.seats, tokens)
        training = gradient_training(options, size, survey)
        return replace(training, size=saved or training.size)
    if size is None:
        size = StepSize(step_bins(options, survey), tokens)
    elif saved is None:
        size = StepSize(max(1, min(size.sequences, survey["bins"] // options.seats)), tokens)
    return Training(options, size, survey)


def is_batch_given(options: Options) -> bool:
    """Whether flags set the size of a step."""
    given = any(getattr(options, name) for name in _BATCH_FLAGS)
    return given or bool(options.is_diffusion and options.micro_batch_size)


def media_batch(samples: int) -> int:
    """The automatic global batch for an epoch of so many images or clips."""
    return max(1, min(_GLOBAL_BATCH_MAX, samples // _EPOCH_STEPS_MAX))


def gradient_training(options: Options, step: StepSize, survey: dict[str, Any]) -> Training:
    """Chooses this island's micro-batch. `step` is that of all islands, unless the flag says it."""
    given, ranks = options.global_batch_size, options.ranks
    batch = min(given, survey["bins"]) if given else step.sequences
    share = math.ceil(batch / options.seats / ranks)  # These two are per rank.
    least = options.micro_batch_size or max(1, PASS_TOKENS_MIN * survey["bins"] // survey["tokens"])
    if options.pipeline_parallel > 1:
        least *= PIPELINE_DEPTH
    sequences = min(share, least * max(1, share // (least * MICRO_BATCHES_PER_STEP)))
    return Training(options, replace(step, sequences=min(batch, sequences * ranks)), survey, batch)


def _global_size_for(options: Options, rows: Any, packing: bool) -> StepSize:
    """The examples of one machine's step, in sequences that a fleet can share. Their number
    depends on nothing in which islands may differ."""
    examples = _examples_per_step(rows.rows, islands=1)
    length = rows.lengths["sample_tokens"] / rows.lengths["samples"]
    each = min(examples // _GLOBAL_BATCH_MIN, math.ceil(PASS_TOKENS_MIN / length))
    each = min(max(each, math.ceil(examples / _GLOBAL_BATCH_MAX)), options.seq_len / length)
    sequences = min(_GLOBAL_BATCH_MAX, round(examples / each))
    if each == 1:
        return StepSize(sequences, ONE_EXAMPLE if packing else 0)
    return StepSize(sequences, min(options.seq_len, round((each + 0.5) * length)))


def _with_min_sequences(size: StepSize, minimum: int, rows: Any) -> StepSize:
    """Spreads a step over at least `minimum` sequences. They get fewer examples each."""
    sequences = min(minimum, rows.lengths["samples"])
    if sequences <= size.sequences:
        return size
    if size.sequence_tokens in (0, ONE_EXAMPLE):
        return replace(size, sequences=sequences)
    length = rows.lengths["sample_tokens"] / rows.lengths["samples"]
    # On average the space of half an example stays empty.
    examples = (size.sequence_tokens / length - 0.5) * size.sequences / sequences
    return StepSize(sequences, round((examples + 0.5) * length) if examples > 1 else ONE_EXAMPLE)


def _examples_per_step(rows: int, islands: int) -> float:
    own = rows / islands
    few = min(_EXAMPLES_PER_STEP / islands, own / _EPOCH_STEPS_MIN)
    return max(1.0, few, own / _EPOCH_STEPS_MAX)


def _size_for(options: Options, rows: Any, packing: bool) -> StepSize:
    examples = _examples_per_step(rows.rows, options.seats)
    one_pass = (options.micro_batch_size or 1) * options.ranks
    full = FULL_GRAD_ACCUM * one_pass
    if options.micro_batch_size and not packing:  # That flag counts single examples then.
        return StepSize(min(full, one_pass * math.ceil(examples / one_pass)))
    length = rows.lengths["sample_tokens"] / rows.lengths["samples"]
    needed = examples * length / options.seq_len
    if needed >= full:
        return StepSize(full, 0 if packing else options.seq_len)
    # All ranks get the same number of sequences, unless there are more ranks than examples.
    unit = one_pass if options.micro_batch_size else min(one_pass, round(examples))
    sequences = unit * math.ceil(needed / unit)
    # On average the room of half an example stays empty.
    return StepSize(sequences, min(options.seq_len, round((examples / sequences + 0.5) * length)))


def _counted(number: float, noun: str) -> str:
    return f"{number:,.10g} {noun}{'' if number == 1 else 's'}"
