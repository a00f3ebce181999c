# SPDX-License-Identifier: Apache-2.0
"""The size of an optimizer step and the number of epochs, where the flags leave them to the data.

A step of four full sequences holds hundreds of short examples, so a small data set would be over
after a few steps. It gets steps of a few examples instead. The size depends on the data and not on
the limits, so it stays the same when a run is made longer.
"""

import math
from dataclasses import dataclass, replace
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


@dataclass(frozen=True)
class StepSize:
    """An island's optimizer step on all its ranks."""

    sequences: int
    # Sequences are filled only up to so many tokens; see `bin_tokens` of `Plan`. 0: no such limit.
    sequence_tokens: int = 0


@dataclass(frozen=True)
class Training:
    """How the data is trained. `options` has a number in place of --epochs auto, and `survey` is
    that of a plan with steps of `size`."""

    options: Options
    size: StepSize
    survey: dict[str, Any]

    @property
    def steps(self) -> int | None:
        """Of each island, nearly; None where only the syncer ends the run."""
        return planned_steps(self.options, self.survey, self.size.sequences)

    def describe(self) -> str:
        options, survey, parts = self.options, self.survey, []
        if options.epochs is not None:
            parts.append(_counted(options.epochs, "epoch"))
        if self.steps is not None:
            parts.append(f"about {_counted(self.steps, 'optimizer step')} per island")
        share = self.size.sequences / survey["bins"]
        examples = _counted(round(share * survey["samples"]), "example")
        parts.append(f"about {examples} ({round(share * survey['tokens']):,} tokens) per step")
        if options.warmup_steps:
            warmup = f"{_counted(options.warmup_steps, 'step')} of"
        else:
            warmup = f"{100 * options.warmup:g} %" if options.warmup else "no"
        rate = f"peak learning rate {options.inner_lr:g}, {warmup} warmup, {options.schedule}"
        return f"{', '.join(parts)}; {rate} schedule"

    def warnings(self) -> list[str]:
        steps, options, out = self.steps, self.options, []
        if steps is not None and steps < _STEPS_TO_LEARN:
            limits = [n for n in ("epochs", "tokens", "local_steps") if getattr(options, n)]
            advice = "raise " + " and ".join(f"--{name.replace('_', '-')}" for name in limits)
            sizes = [n for n in ("batch_tokens", "grad_accum") if getattr(options, n)]
            if sizes and steps != options.local_steps:
                advice += f", or remove --{sizes[0].replace('_', '-')} to get smaller steps"
            out.append(
                "the run may be too short to learn: each island makes about "
                f"{_counted(steps, 'optimizer step')}; {advice}"
            )
        if steps is not None and (options.warmup_steps or 0) > steps:
            out.append(
                f"--warmup-steps {options.warmup_steps} is longer than the run, so the learning "
                "rate never reaches its peak"
            )
        return out


def plan_training(
    options: Options, data: Dataset, rows: Any, packing: bool, saved: StepSize | None = None
) -> Training:
    """`rows` is `plan(options, data, packing)`. `saved` is the step size of a snapshot."""
    automatic = options.grad_accum is None and options.batch_tokens is None
    if options.epochs == "auto":
        # A third epoch of such small steps overfits, unless many islands share the examples.
        most = 2 if options.seats <= 2 else 3
        repeats = min(most, _REPEATED_EXAMPLES_MAX // rows.rows) if automatic else 1
        options = replace(options, epochs=max(1, repeats))
    size = saved or (_size_for(options, rows, packing) if automatic else None)
    if size is not None:
        tokens = size.sequence_tokens
    else:  # A model that cannot pack gets as many tokens per step as one that can.
        falls_back = not packing and options.packing != "off" and options.recipe_version > 1
        tokens = options.seq_len if falls_back and options.micro_batch_size is None else 0
    survey = (plan(options, data, packing, sequence_tokens=tokens) if tokens else rows).survey()
    if size is None:
        size = StepSize(step_bins(options, survey), tokens)
    elif saved is None:
        size = StepSize(max(1, min(size.sequences, survey["bins"] // options.seats)), tokens)
    return Training(options, size, survey)


def _size_for(options: Options, rows: Any, packing: bool) -> StepSize:
    own = rows.rows / options.seats
    few = min(_EXAMPLES_PER_STEP / options.seats, own / _EPOCH_STEPS_MIN)
    examples = max(1.0, few, own / _EPOCH_STEPS_MAX)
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
