# SPDX-License-Identifier: Apache-2.0
"""Text as a trainer's `Data`: the token cache with the length policy and packing applied."""

import base64
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from yeto._core import mem
from yeto._core.data import DataError
from yeto.learner.batches import Feed, Leases, Step
from yeto.learner.data.context import fit_context
from yeto.learner.data.fixed_feed import FixedFeed
from yeto.learner.data.fixed_training import (
    FixedTraining,
    choose_text_training,
    has_fixed_batches,
    with_published_rate,
)
from yeto.learner.data.step_size import ONE_EXAMPLE, StepSize, Training, plan_training
from yeto.learner.data.text_samples import TextSamples, regroup
from yeto.learner.dataset import Dataset, check_share, plan
from yeto.learner.log import log
from yeto.learner.options import Options

_SEEN = 64  # sequences that are searched for the longest ones
_PADDED_HELDOUT_ROWS = 4  # In one batch.


def choose_step_plan(
    options: Options, dataset: Dataset, packing: bool, saved: StepSize | None = None
) -> Training:
    if has_fixed_batches(options):
        training: Training = choose_text_training(options, dataset, packing, saved)
    else:
        training = plan_training(options, dataset, plan(options, dataset, packing), packing, saved)
    return with_published_rate(training, dataset)


@dataclass(frozen=True)
class Excerpt:
    """The start of a row, with the attributes of a `Bin`."""

    rows: list[int]
    positions: list[tuple[int, int]]
    ids: np.ndarray
    weights: np.ndarray
    position_ids: np.ndarray
    cu_seqlens: np.ndarray
    tokens: int
    weight_sum: float = 1.0


class TokenData:
    """The sequences of a `Step` are `yeto._core.data.Bin` objects. With `packing` each holds
    several examples, and otherwise one, or a group of similar lengths that is padded. Raises
    YetoError if an island would get no example."""

    def __init__(self, options: Options, dataset: Dataset, packing: bool) -> None:
        options, warnings = fit_context(options, dataset)
        for warning in warnings:
            log.warning(warning)
        self._options = options
        self._dataset = dataset
        self._packing = packing
        rows = plan(options, dataset, packing)
        self.lengths = rows.lengths
        check_share(options, self.lengths["samples"])
        self.training = choose_step_plan(options, dataset, packing)
        if tokens := self.training.size.sequence_tokens:
            rows = plan(options, dataset, packing, sequence_tokens=tokens)
        # Longest first, for probing how much fits into memory. A group of padded examples takes a
        # pass of its own: with another group it would be padded to the longer one.
        self.longest = sorted(rows.next(_SEEN), key=lambda one: one.tokens, reverse=True)
        if tokens and not packing:
            del self.longest[1:]
        self.heldout = self._heldout() if dataset.heldout_rows else {}

    def keep_step_size(self, size: StepSize) -> None:
        if size != self.training.size:
            self.training = choose_step_plan(self._options, self._dataset, self._packing, size)

    def keep_packing(self, cursor: str, share: tuple[int, int]) -> None:
        """Packs exactly if the island that saved `cursor` did. The check behind `--packing auto`
        may decide otherwise in another release or on another device."""
        if isinstance(self.training, FixedTraining):  # Its batches are the same either way.
            return
        options, dataset, size = self.training.options, self._dataset, self.training.size
        packing = not self._packing
        rows = partial(plan, options, dataset, packing)
        other = rows(batch=size.sequences, sequence_tokens=size.sequence_tokens, share=share)
        try:
            other.restore(base64.b64decode(cursor), True)
        except DataError:  # The cursor is not one of the other kind.
            return
        self._packing = packing
        self.training = plan_training(options, dataset, rows(), packing, size)
        self.heldout = self._heldout() if dataset.heldout_rows else {}

    def feed(self, share: tuple[int, int], leases: Leases | None) -> Feed:
        options, dataset, size = self.training.options, self._dataset, self.training.size
        if isinstance(self.training, FixedTraining):
            samples = TextSamples(self.training, dataset, self._packing)
            return FixedFeed(samples, self.training, options.loader_threads, share, leases)
        rows = plan(
            options,
            dataset,
            self._packing,
            batch=size.sequences,
            sequence_tokens=size.sequence_tokens,
            share=share,
            leases=leases,
        )
        threads = options.loader_threads
        return Feed(dataset.cache, rows, size.sequences, threads, leased=leases is not None)

    def in_passes(self, sequences: Sequence[Any], tokens: int, ranks: int = 1) -> list[Any]:
        """The same examples in packed sequences of up to `tokens`, equally many for each rank."""
        return regroup(self._dataset, sequences, tokens, True, ranks)

    def fullest_pass(self, tokens: int) -> list[Any]:
        """One packed sequence of long examples, with nearly so many tokens."""
        chosen: list[Any] = []
        free = tokens
        examples = self.in_passes(self.longest, ONE_EXAMPLE)
        # The same example from two epochs would be computed only once.
        distinct = {(*one.rows, one.ids.tobytes()): one for one in examples}
        for example in distinct.values():
            if example.tokens <= free or not chosen:
                chosen.append(example)
                free -= example.tokens
        return self.in_passes(chosen, tokens)

    def excerpt(self, tokens: int) -> "Excerpt":
        """At most so many tokens of a long example without images, for probing memory."""
        one = self.in_passes(self.longest, ONE_EXAMPLE)[0]
        end = min(tokens, int(one.cu_seqlens[1]))
        arrays = one.ids[:end], np.ones(end, np.float32), one.position_ids[:end]
        return Excerpt(one.rows[:1], one.positions, *arrays, np.array([0, end]), end)

    def describe_memory(self, train: mem.TrainShape) -> None:
        lengths, survey = self.lengths, self.training.survey
        train.seq_len = self._options.seq_len
        if self._options.recipe_has("LengthFromData"):
            train.attended_tokens = lengths["attended_tokens"]
        train.longest_row = min(lengths["longest"], self._options.seq_len)
        train.example_tokens = survey["tokens"] / survey["samples"]
        train.target_share = lengths["sample_targets"] / lengths["sample_tokens"]
        train.image_share = (
            self._dataset.summary.get("image_tokens", 0) / self._dataset.cache.tokens
        )
        rows = train.sequences * (1 if self._packing else _PADDED_HELDOUT_ROWS)
        longest = min(self._dataset.cache.longest, self._options.seq_len)
        train.evaluation_tokens = max(self._options.seq_len, rows * longest) if self.heldout else 0

    def digests(self) -> dict[str, str]:
        return self._dataset.digests(self._options.epoch_rows)

    def sources(self) -> list[dict[str, Any]]:
        return self._dataset.sources()

    def describe(self) -> list[str]:
        lengths, summary = self.lengths, self._dataset.summary
        share = 100 * lengths["sample_targets"] / lengths["sample_tokens"]
        warning = "; below 1 %, check the loss masks with yeto data preview" if share < 1 else ""
        lost = [f"{rows:,} {rule}" for rule, (rows, _) in lengths["lost"].items() if rows]
        return [
            *self._dataset.lines(),
            f"data: {lengths['samples']:,} training examples from {summary['rows_read']:,} rows, "
            f"{self._dataset.heldout_rows:,} held out; {lengths['sample_tokens']:,} tokens, "
            f"{lengths['sample_targets']:,} with loss ({share:.1f} %{warning})",
            f"example lengths in tokens: median {lengths['p50']}, p90 {lengths['p90']}, "
            f"p99 {lengths['p99']}, max {lengths['longest']}; dropped: {', '.join(lost) or 'none'}",
            *filter(None, map(self._dataset.at_seq_len.get, ("split_text", "share_text"))),
            self._describe_sequences(),
            *(f"mixture per epoch: {line}" for line in summary["mixture"]),
        ]

    def _describe_sequences(self) -> str:
        survey, tokens = self.training.survey, self.training.size.sequence_tokens
        count, each = f"{survey['bins']:,}", f"median {survey['samples_median']} examples each"
        if tokens == ONE_EXAMPLE:
            return f"{count} sequences per epoch, one example each"
        if tokens:
            kind = "packed sequences" if self._packing else "groups of padded examples"
            if isinstance(self.training, FixedTraining):
                return f"each step is computed in {kind} of up to {tokens:,} tokens"
            return f"{count} {kind} per epoch, filled up to {tokens:,} tokens, {each}"
        if self._packing:
            return f"{count} packed sequences per epoch, {100 * survey['fill']:.1f} % full, {each}"
        return f"{count} sequences per epoch, not packed"

    def _heldout(self) -> dict[str, list[Step]]:
        """At most --eval-rows held-out rows, of each source by its share; always the same ones in
        the same batches."""
        options, dataset, packing = self._options, self._dataset, self._packing
        whole = plan(options, dataset, packing, validation=True)
        wanted, before = min(options.eval_rows, whole.rows), 0
        out: dict[str, list[Step]] = {}
        for source, count in enumerate(whole.sources):
            upto = before + count
            most = wanted * upto // whole.rows - wanted * before // whole.rows
            before = upto
            if most == 0:
                continue
            rows = whole
            if count < whole.rows:
                rows = plan(options, dataset, packing, validation=True, source=source)
            bins: list[Any] = []
            while sum(len(one.positions) for one in bins) < most and (more := rows.next(1)):
                bins += more
            size = 1 if packing else _PADDED_HELDOUT_ROWS
            batches = [Step(bins[begin : begin + size]) for begin in range(0, len(bins), size)]
            out[dataset.source_name(source)] = batches
        return out
