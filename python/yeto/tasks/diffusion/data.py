# SPDX-License-Identifier: Apache-2.0
"""Images and clips as a trainer's `Data`. Their order, the shares of the islands and the cursor are
those of text: each example is a row of a token cache that exists only for the plan."""

import json
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from yeto._core.data import Plan, TokenCache, TokenCacheWriter
from yeto.learner.automatic import choose_training
from yeto.learner.batches import Leases, Step
from yeto.learner.data.feed import Feed
from yeto.learner.data.training import Epoch
from yeto.learner.dataset import check_share, mixture_of
from yeto.learner.evaluation.row_scores import RowPart
from yeto.learner.options import Options
from yeto.tasks.diffusion.cache import key_of, seed_of
from yeto.tasks.diffusion.examples import Example, Examples, Prompt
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


class MediaData:
    """It is also the `Order` of its feed. Raises YetoError if an island would get no example."""

    def __init__(self, options: Options, base: PipelineFolder, examples: Examples) -> None:
        self.examples, self._base = examples, base
        self.load: Callable[[Sample], Any] | None = None  # For loader threads, if they may run.
        self._rows = [one for one in examples.training for _ in range(one.entry.repeats)]
        self._cache = _order_cache(self._rows)
        trained = examples.sources[: examples.trained_sources]
        self._mixture = mixture_of([(s.weight, s.repeat) for s in trained], options.epoch_rows)
        count = self._plan(options, 1).rows
        check_share(options, count)
        self.heldout: dict[str, list[Step]] = {}
        self.scored = sorted(examples.heldout, key=lambda one: one.pixels_key)[: options.eval_rows]
        for one in self.scored:
            steps = self.heldout.setdefault(examples.sources[one.source].name, [])
            for quantile in _HELDOUT_QUANTILES:
                seed = seed_of(one.pixels_key, quantile)
                sample = Sample(one, base.family.tokens(one.size), seed, quantile)
                shift = base.family.training_shift and str(base.family.training_shift)
                noise = seed, options.timestep_sampling, options.flow_shift or shift
                part = RowPart(one.entry.file.digest, key_of(one.entry.caption, *noise), 1.0)
                steps.append(Step([sample], parts=[part]))
        mean = sum(base.family.tokens(one.size) for one in self._rows) / len(self._rows)
        heldout_tokens = sum(one.work.tokens for some in self.heldout.values() for one in some)
        epoch = Epoch(count, round(mean * count))
        self.training = choose_training(options, epoch, heldout_tokens=heldout_tokens)
        self._order = self._plan(options, self.training.batch)

    def largest(self) -> list[Sample]:
        """A step of the example with the most tokens, for probing what fits into memory."""
        tokens = [one.input_tokens for one in self._rows]
        row = tokens.index(max(tokens))
        return [self._sample(row, 0, position) for position in range(self.training.at_once)]

    def to_encode(self) -> tuple[list[Example], list[Prompt]]:
        """Every picture and prompt that training or evaluation can ask for."""
        training = [each for one in self.examples.training for each in one.variants()]
        prompts = [one.prompt(text) for one in training for text in one.entry.caption_variants()]
        prompts += [one.prompt(one.entry.caption) for one in self.scored]
        drops = self.training.options.caption_dropout
        prompts += [one.prompt("") for one in training if drops or one.entry.subset.caption_dropout]
        return training + self.scored, prompts

    def feed(self, share: tuple[int, int], leases: Leases | None) -> Feed:
        return Feed(self, self.training, share, leases, self._prepare if self.load else None)

    def at(self, positions: Sequence[int]) -> list[Sample]:
        return [self._sample(one.rows[0], *one.positions[0]) for one in self._order.at(positions)]

    def sequences(self, examples: Sequence[Any]) -> list[Any]:
        return list(examples)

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
        example, seed = self._rows[row], seed_of(self.training.options.seed, epoch, position)
        return Sample(example, self._base.family.tokens(example.size), seed, rows=(row,))

    def _prepare(self, sample: Sample) -> None:
        assert self.load is not None
        sample.loaded = self.load(sample)

    def _plan(self, options: Options, batch: int) -> Plan:
        seq_len = max(8, self._cache.longest)
        return Plan(self._cache, seed=options.seed, seq_len=seq_len, batch=batch, **self._mixture)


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
