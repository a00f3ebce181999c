# SPDX-License-Identifier: Apache-2.0
"""Images and clips as a trainer's `Data`. Their order, the shares of the islands and the cursor are
those of text: each example is a row of a token cache that exists only for the plan."""

import json
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from yeto._core.data import Plan, TokenCache, TokenCacheWriter
from yeto.learner.batches import Feed, Leases, Step
from yeto.learner.data.fixed_feed import FixedFeed
from yeto.learner.data.fixed_training import FixedTraining, choose_training, has_fixed_batches
from yeto.learner.data.step_size import (
    StepSize,
    Training,
    gradient_training,
    is_batch_given,
    media_batch,
)
from yeto.learner.dataset import check_share, mixture_of, step_bins
from yeto.learner.options import Options
from yeto.tasks.diffusion.cache import key_of
from yeto.tasks.diffusion.examples import Example, Examples
from yeto.tasks.diffusion.pipeline_folder import PipelineFolder

# Each held-out example is scored at these quantiles of the training's noise levels.
_HELDOUT_QUANTILES = (0.125, 0.375, 0.625, 0.875)


@dataclass
class Sample:
    """One visit of an example. All its random numbers come from `seed`."""

    example: Example
    tokens: int
    seed: int
    quantile: float | None = None  # Of a held-out sample, whose noise level is fixed.
    rows: tuple[int, ...] = ()
    loaded: Any = None  # Its tensors, if a loader thread was ahead of training.
    weight_sum = 1.0

    @property
    def targets(self) -> int:
        return self.tokens


def _seed(*values: Any) -> int:
    return int(key_of(*values)[:15], 16)


class _SamplePlan(Plan):
    sample: Callable[[int, int, int], Sample]  # From row, epoch and position.

    def next(self, bins: int) -> list[Any]:
        return [self.sample(one.rows[0], *one.positions[0]) for one in super().next(bins)]


class _MediaSamples:
    """The `Samples` of a `FixedFeed`."""

    def __init__(self, plan: _SamplePlan, rows: list[Example]) -> None:
        self._plan = plan
        self._rows = rows

    def at(self, positions: Sequence[int]) -> list[Any]:
        plan = self._plan
        return [plan.sample(one.rows[0], *one.positions[0]) for one in plan.at(positions)]

    def sequences(self, samples: Sequence[Any]) -> list[Any]:
        return list(samples)

    def examples(self, samples: Sequence[Any]) -> list[Any]:
        return list(samples)

    def place(self, row: int) -> str:
        return self._rows[row].entry.place


def plan_media_training(options: Options, survey: dict[str, Any]) -> Training:
    training = choose_training(options, survey)
    if has_fixed_batches(options):
        return training
    options = replace(options, epochs=training.options.epochs)
    size = step_bins(replace(options, grad_accum=options.grad_accum or 1), survey)
    if not options.exchanges_gradients:
        return Training(options, StepSize(size), survey)
    batch = size * options.seats if is_batch_given(options) else media_batch(survey["samples"])
    return gradient_training(options, StepSize(batch), survey)


class MediaData:
    """Raises YetoError if an island would get no example."""

    def __init__(self, options: Options, base: PipelineFolder, examples: Examples) -> None:
        self.examples, self._base = examples, base
        self.load: Callable[[Sample], Any] | None = None  # For loader threads, if they may run.
        self._rows = [one for one in examples.training for _ in range(one.entry.repeats)]
        self._cache = _order_cache(self._rows)
        trained = examples.sources[: examples.trained_sources]
        self._mixture = mixture_of([(s.weight, s.repeat) for s in trained], options.epoch_rows)
        samples = self._plan(options, 1, (0, 1), None).rows
        check_share(options, samples)
        mean = sum(base.family.tokens(one.size) for one in self._rows) / len(self._rows)
        survey = {"bins": samples, "samples": samples, "tokens": round(mean * samples)}
        self.training = plan_media_training(options, survey)
        self.heldout: dict[str, list[Step]] = {}
        self.scored = sorted(examples.heldout, key=lambda one: one.pixels_key)[: options.eval_rows]
        for one in self.scored:
            steps = self.heldout.setdefault(examples.sources[one.source].name, [])
            for quantile in _HELDOUT_QUANTILES:
                seed = _seed(one.pixels_key, quantile)
                steps.append(Step([Sample(one, base.family.tokens(one.size), seed, quantile)]))

    def largest(self) -> list[Sample]:
        """A step of the example with the most tokens, for probing what fits into memory."""
        family = self._base.family
        tokens = [family.tokens(one.size) * (1 + len(one.entry.controls)) for one in self._rows]
        row = tokens.index(max(tokens))
        return [self._sample(row, 0, position) for position in range(self.training.size.sequences)]

    def to_encode(self) -> tuple[list[Example], list[str]]:
        """Every picture and caption that training or evaluation can ask for."""
        training = self.examples.training
        captions = [text for one in training for text in one.entry.caption_variants()]
        captions += [one.entry.caption for one in self.scored]
        drops = any(one.entry.subset.caption_dropout for one in training)
        captions += [""] if drops or self.training.options.caption_dropout else []
        return [each for one in training for each in one.variants()] + self.scored, captions

    def keep_step_size(self, size: StepSize) -> None:
        if isinstance(self.training, FixedTraining):
            self.training = choose_training(self.training.options, self.training.survey, saved=size)
        else:
            self.training = replace(self.training, size=size)

    def feed(self, share: tuple[int, int], leases: Leases | None) -> Feed:
        options, size = self.training.options, self.training.size.sequences
        threads = options.loader_threads if self.load else 0
        if isinstance(self.training, FixedTraining):
            order = self._plan(options, self.training.batch, (0, 1), None)
            samples = _MediaSamples(order, self._rows)
            return FixedFeed(samples, self.training, threads, share, leases, self._prepare)
        plan = self._plan(options, size, share, leases)
        return Feed(self, plan, size, threads, leased=leases is not None, prepare=self._prepare)

    def place(self, row: int) -> str:
        return self._rows[row].entry.place

    def digests(self) -> dict[str, str]:
        return {
            "tokenizer": self._base.tokenizer_digest(),
            "template_sha256": "",
            "data": self.examples.digest(),
            "mixture": json.dumps(self._mixture, sort_keys=True),
        }

    def sources(self) -> list[dict[str, Any]]:
        return self.examples.records()

    def describe(self) -> list[str]:
        return [f"data: {line}" for line in self.examples.describe() + self.examples.warnings()]

    def _sample(self, row: int, epoch: int, position: int) -> Sample:
        example, seed = self._rows[row], _seed(self.training.options.seed, epoch, position)
        return Sample(example, self._base.family.tokens(example.size), seed, rows=(row,))

    def _prepare(self, sample: Sample) -> None:
        assert self.load is not None
        sample.loaded = self.load(sample)

    def _plan(
        self, options: Options, batch: int, share: tuple[int, int], leases: Leases | None
    ) -> _SamplePlan:
        plan = _SamplePlan(
            self._cache,
            seed=options.seed,
            seq_len=max(8, self._cache.longest),
            packing=False,
            batch=batch,
            seat=share[0],
            seats=share[1],
            epochs=1 if options.epochs == "auto" else options.epochs or 0,
            next_rows=leases,
            **self._mixture,
        )
        plan.sample = self._sample
        return plan


def _order_cache(rows: list[Example]) -> TokenCache:
    """A row's length stands for its bucket: a plan puts rows of equal length into a step."""
    lengths = {size: 2 + n for n, size in enumerate(sorted({one.size for one in rows}))}
    with tempfile.TemporaryDirectory() as folder:
        writer = TokenCacheWriter.create(f"{folder}/order.ytc", vocabulary=1)
        for number, one in enumerate(rows):
            length = lengths[one.size]
            writer.add([0] * length, [(1, length, 1.0)], source=one.source, row=number)
        writer.publish()
        return TokenCache(f"{folder}/order.ytc")
