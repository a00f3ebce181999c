# SPDX-License-Identifier: Apache-2.0
"""The steps of a run, which follow from its flags and the size of its data, and how this island
divides a step for its devices. yeto/learner/automatic.py decides the flags that were left open."""

import math
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from yeto.learner.options import Options

# As `sequence_tokens`: no second example fits into a sequence.
ONE_EXAMPLE = 1
_STEPS_TO_LEARN = 20
# The syncer balances islands, and fills their round trips, in whole micro-batches.
_MICRO_BATCHES_PER_STEP = 8
_PASS_TOKENS_MIN = 1024  # A shorter pass leaves much of a GPU unused.
_PIPELINE_DEPTH = 4  # Passes per rank, so that a pipeline is mostly full.
# A sequence has this much more space than a step of average examples needs, so that few steps take
# an extra pass.
_SPARE_CAPACITY = 1.5
# The syncer deals whole micro-batches, so an island may get this much more than its share.
_UNEVEN_SHARE_MAX = 1.1


@dataclass(frozen=True)
class Epoch:
    """One pass over the data, with repeats. An example is a row, a pair, an image or a clip."""

    examples: int
    tokens: int

    @property
    def example_tokens(self) -> float:
        return self.tokens / self.examples


@dataclass(frozen=True)
class Training:
    """`options` has numbers for the batch, the rate and any epochs. The fields after `epoch`
    never change an update."""

    options: Options
    epoch: Epoch
    heldout_tokens: int = 0  # Of one evaluation.
    pass_examples_min: int = 0  # With gradient exchange, what keeps all its GPUs busy.
    sequence_tokens: int = 0  # Examples are grouped up to so many tokens. 0: they are not.
    sequence_multiple: int = 1  # So many sequences keep all devices equally busy.

    @cached_property
    def batch(self) -> int:
        """The examples of a step on all islands. Those that merge weights get equal parts."""
        options = self.options
        assert options.batch_examples is not None
        batch = min(options.batch_examples, self.epoch.examples)
        return options.seats * math.ceil(batch / options.seats) if options.merges_weights else batch

    @property
    def island_batch(self) -> int:
        """This island's share of a step."""
        return math.ceil(self.batch / self.options.seats)

    @property
    def rank_batch(self) -> int:
        return math.ceil(self.island_batch / self.options.ranks)

    @cached_property
    def at_once(self) -> int:
        """The examples of this island's step, or with gradient exchange of its micro-batch."""
        options, share = self.options, self.rank_batch
        if not options.exchanges_gradients:
            return self.island_batch
        efficient = max(1, round(_PASS_TOKENS_MIN / self.epoch.example_tokens))
        least = self._passes_min * (options.micro_batch_size or efficient)
        per_rank = min(share, least * max(1, share // (least * _MICRO_BATCHES_PER_STEP)))
        return max(min(self.batch, per_rank * options.ranks), self.pass_examples_min)

    @property
    def sequences(self) -> int:
        """Those in which `at_once` examples of the mean length are computed."""
        if self.sequence_tokens <= ONE_EXAMPLE:
            return self.at_once
        return self._full_sequences(self.sequence_multiple)

    @property
    def _passes_min(self) -> int:
        return _PIPELINE_DEPTH if self.options.pipeline_parallel > 1 else 1

    def _full_sequences(self, multiple: int) -> int:
        tokens = self.at_once * self.epoch.tokens / self.epoch.examples
        return multiple * math.ceil(tokens / (multiple * self.options.seq_len))

    def in_sequences(self) -> "Training":
        """Groups the examples of text, unless --micro-batch-size says how many a pass has."""
        if self.options.micro_batch_size:
            return self
        multiple = self.options.ranks * self._passes_min
        sequences = self._full_sequences(multiple)
        tokens = self.at_once * self.epoch.tokens / self.epoch.examples
        capacity = min(self.options.seq_len, math.ceil(_SPARE_CAPACITY * tokens / sequences))
        capacity = capacity if sequences < self.at_once else ONE_EXAMPLE
        return replace(self, sequence_tokens=capacity, sequence_multiple=multiple)

    def with_min_micro_batch(self, per_rank: int) -> "Training":
        """With gradient exchange, a rank computes at least so many examples in a micro-batch, if a
        step has them."""
        share, ranks = self.rank_batch, self.options.ranks
        per_rank = min(share, per_rank)
        if per_rank * ranks <= self.at_once:
            return self
        while math.ceil(share / per_rank) * per_rank > _UNEVEN_SHARE_MAX * share:
            per_rank += 1
        return replace(self, pass_examples_min=min(self.island_batch, per_rank * ranks))

    # The length of the run.

    @cached_property
    def conventions(self) -> str | None:
        """The trainer whose steps and rates apply. No batch then spans two epochs."""
        options = self.options
        counts_steps = (options.epochs or options.local_steps) and not options.tokens
        applies = counts_steps and not options.merges_weights
        return options.recipe.get("conventions") if applies else None

    @property
    def _epochs(self) -> float:
        return float(self.options.epochs or 0)

    @cached_property
    def total_examples(self) -> int:
        """Of all epochs; 0 without that limit."""
        if self.conventions:
            return self.examples_after(self.data_steps)
        # A part of an epoch is rounded as the syncer's data leases round it.
        whole, size = int(self._epochs), self.epoch.examples
        rest = math.floor((self._epochs - whole) * size + 0.5)
        return max(1, whole * size + rest) if self._epochs else 0

    @property
    def data_steps(self) -> int:
        """The steps of all epochs; 0 without that limit."""
        if not self.conventions:
            return math.ceil(self.total_examples / self.batch)
        if self.conventions == "axolotl":  # An epoch's last batch counts as a part of a step.
            return math.ceil(self.epoch.examples * self._epochs / self.batch)
        return math.ceil(self._epochs * self._epoch_steps)

    @property
    def _epoch_steps(self) -> int:
        return math.ceil(self.epoch.examples / self.batch)

    @property
    def epoch_steps(self) -> float:
        """It has a fraction if a batch may span two epochs."""
        return self._epoch_steps if self.conventions else self.epoch.examples / self.batch

    @property
    def data_tokens(self) -> int | None:
        """Of all epochs."""
        return math.ceil(self._epochs * self.epoch.tokens) or None

    @property
    def steps(self) -> int | None:
        """Of each island, nearly; None where only the syncer ends the run."""
        options = self.options
        by_tokens = math.ceil((options.tokens or 0) / (self.epoch.example_tokens * self.batch))
        return min(filter(None, (options.local_steps, by_tokens, self.data_steps)), default=None)

    @property
    def warmup_steps(self) -> int | None:
        """None where the warmup is a share of the run."""
        options = self.options
        if not self.conventions:
            return options.warmup_steps
        ratio = round(float(options.warmup), 12)  # As in the file, before it became percent.
        steps = self.steps or 0
        if self.conventions != "axolotl":
            return options.warmup_steps or math.ceil(ratio * steps)
        if not self.data_steps:  # Axolotl's ratio refers to its default of one epoch, if shorter.
            steps = min(steps, self._epoch_steps)
        warmup = int(ratio * steps)
        if options.warmup_steps:
            warmup = min(warmup, options.warmup_steps) if ratio else options.warmup_steps
        return 2 if warmup == 1 else warmup

    def examples_after(self, steps: int) -> int:
        """Those that so many whole steps train."""
        if not self.conventions:
            return steps * self.batch
        epochs, steps = divmod(steps, self._epoch_steps)
        return epochs * self.epoch.examples + steps * self.batch

    def step_of(self, position: int) -> range:
        """The positions of the step that has this one, on all islands."""
        if self.conventions:
            epoch, offset = divmod(position, self.epoch.examples)
            first = position - offset % self.batch
            end = min(first + self.batch, (epoch + 1) * self.epoch.examples)
        else:
            first = position - position % self.batch
            end = first + self.batch
        return range(
            first, min(end, self.total_examples) if position < self.total_examples else end
        )

    # What the user is told.

    def check_facts(self) -> dict[str, Any]:
        """The keys of yeto.check/1 that describe this training."""
        return {
            "steps": self.steps,
            "epochs": self.options.epochs,
            "training": self.describe(),
            "epoch_examples": self.epoch.examples,
            "epoch_tokens": self.epoch.tokens,
            "heldout_tokens": self.heldout_tokens,
            "batch_examples": self.batch,
            "learning_rate": self.options.inner_lr,
        }

    def gradient_facts(self) -> dict[str, Any]:
        """The keys of yeto.check/1 that describe a run with --exchange gradients."""
        tokens = round(self.batch * self.epoch.example_tokens)
        return {"gradient_batch_samples": self.batch, "gradient_batch_tokens": tokens}

    def describe(self) -> str:
        options, parts = self.options, []
        if self._epochs:
            parts.append(_counted(self._epochs, "epoch"))
        if self.steps is not None:
            whose = " per island" if options.merges_weights else ""
            parts.append(f"about {_counted(self.steps, 'optimizer step')}{whose}")
        examples = self.island_batch if options.merges_weights else self.batch
        tokens = round(examples * self.epoch.example_tokens)
        parts.append(f"about {_counted(examples, 'example')} ({tokens:,} tokens) per step")
        if options.warmup_steps:
            warmup = f"{_counted(self.warmup_steps or 0, 'step')} of"
        else:
            warmup = f"{100 * options.warmup:g} %" if options.warmup else "no"
        rate = f"peak learning rate {options.inner_lr:g}, {warmup} warmup, {options.schedule}"
        return f"{', '.join(parts)}; {rate} schedule"

    def warnings(self) -> list[str]:
        steps, options, out = self.steps, self.options, []
        if options.recipe.get("conventions") and not self.conventions:
            out.append(
                f"steps and rates are not those of {options.recipe['conventions']}: that needs one "
                "island or --exchange gradients, and a length in epochs or steps"
            )
        if steps is not None and steps < _STEPS_TO_LEARN:
            limits = [n for n in ("epochs", "tokens", "local_steps") if getattr(options, n)]
            advice = "raise " + " and ".join(f"--{name.replace('_', '-')}" for name in limits)
            if self.island_batch > 1 and steps != options.local_steps:
                advice += ", or use a smaller batch"
            who = "each island" if options.merges_weights else "it"
            out.append(
                f"the run may be too short to learn: {who} makes about "
                f"{_counted(steps, 'optimizer step')}; {advice}"
            )
        if steps is not None and (self.warmup_steps or 0) > steps:
            out.append(
                f"--warmup-steps {options.warmup_steps} is longer than the run, so the learning "
                "rate never reaches its peak"
            )
        return out


def _counted(number: float, noun: str) -> str:
    return f"{number:,.10g} {noun}{'' if number == 1 else 's'}"
