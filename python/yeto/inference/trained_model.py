# SPDX-License-Identifier: Apache-2.0
"""Answers and log-probs of the model that an island is training, by the decoder of the hf engine.
It uses the trainer's own weights, draws no random numbers, and leaves the model as it was."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from yeto.backends.torch.devices import device_kind
from yeto.backends.torch.model import TrainableModel
from yeto.engines.hf_decoder import Decoder, Request
from yeto.engines.hf_model import CachedModel
from yeto.engines.settings import ModelFacts
from yeto.generation import Sampling
from yeto.host import host_bytes
from yeto.learner.heartbeat import report_progress
from yeto.learner.log import log
from yeto.learner.process.hang_watch import collective_work
from yeto.learner.process.signals import Preempted
from yeto.learner.ranks import Ranks
from yeto.learner.token_data import ANSWERS_AT_ONCE
from yeto.text.images import ImageReader, RowImage
from yeto.text.processor import ImageInput

_PREFILL_TOKENS = 4096
_PROGRESS_SECONDS = 20.0
_HOST_SHARE = 0.1  # Of the memory, for the KV cache of a CPU island.


@dataclass(frozen=True)
class Job:
    """Tokens to continue by `sampling`, or without it to score. Ranks send it to each other."""

    ids: list[int]
    sampling: Sampling | None = None
    images: Sequence[RowImage] = ()
    start: int = 1  # With images, the first token that is scored.


class TrainedModel(CachedModel):
    """Raises YetoError (E_MODEL) for a model that the hf engine does not support."""

    def __init__(
        self, model: TrainableModel, facts: ModelFacts, images: ImageReader | None, ranks: Ranks
    ) -> None:
        self.device = model.device
        self._model, self._facts, self._images, self._ranks = model, facts, images, ranks
        self._is_stopping: Callable[[], bool] = bool
        self._use(model.base, "--best-metric")

    def run(self, jobs: Sequence[Job], is_stopping: Callable[[], bool]) -> list[Any] | None:
        """For each job, the new token ids or the log-probs; None if the logits are not finite. All
        ranks call it with the same jobs, and each does a share. Raises Preempted on all of them."""
        ranks, self._is_stopping = self._ranks, is_stopping
        own: list[Any] | None = None
        was_stopped = True
        with self._evaluating(), suppress(Preempted):
            own = self._model.run(partial(self._run_share, jobs[ranks.rank :: ranks.size]))
            was_stopped = False
        shares, stopped = zip(*ranks.gather((own, was_stopped)), strict=True)
        if any(stopped):
            raise Preempted
        if None in shares:
            return None
        return [shares[at % ranks.size][at // ranks.size] for at in range(len(jobs))]

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        model = self._model
        modes = [(module, module.training) for module in model.model.modules()]
        model.model.eval()
        autocast = torch.autocast(self.device.type, model.compute, model.compute is not None, False)
        try:
            with torch.no_grad(), autocast, collective_work():
                yield
        finally:
            for module, is_training in modes:
                module.training = is_training
            self._vision = None  # It has image features of these weights.
            device_kind(self.device.type).empty_cache()

    def _run_share(self, jobs: Sequence[Job]) -> list[Any] | None:
        found: list[Any] | None = None
        with suppress(FloatingPointError):
            generates = any(job.sampling for job in jobs)
            found = self._generate(jobs) if generates else list(map(self._logprobs, jobs))
        filler = torch.zeros(1, 1, dtype=torch.long, device=self.device)
        while self._model.sharded and self._any_rank_works(False):  # They need this rank's weights.
            super()._forward(input_ids=filler, use_cache=False)
        return found

    def _forward(self, **inputs: Any) -> torch.Tensor:
        self._any_rank_works(True)
        return super()._forward(**inputs)

    def _any_rank_works(self, works: bool) -> bool:
        """Before each pass. Ranks that share a model do equally many, and stop together."""
        report_progress()
        own = works, self._is_stopping()
        states = self._ranks.gather(own) if self._model.sharded else [own]
        if any(stops for _, stops in states):
            raise Preempted
        return any(busy for busy, _ in states)

    def _logprobs(self, job: Job) -> list[float]:
        if job.images:
            return self.score_response(job.ids, self._image_inputs(job), job.start)
        return self.score(job.ids)

    def _generate(self, jobs: Sequence[Job]) -> list[list[int]]:
        size = self._batch_size(jobs)
        while True:
            try:
                return self._decode(jobs, size)
            except torch.OutOfMemoryError:
                if size == 1 or self._model.sharded:  # FSDP cannot retry a pass.
                    raise
            size //= 2
            log.warning(f"--best-metric ran out of memory; generating {size} answers at a time")

    def _decode(self, jobs: Sequence[Job], size: int) -> list[list[int]]:
        requests = [
            Request(list(job.ids), job.sampling, images=self._image_inputs(job))
            for job in jobs
            if job.sampling
        ]
        decoder = Decoder(self, size, _PREFILL_TOKENS)
        tokens = decoder.step(requests)
        logged_at = time.monotonic()
        while tokens:
            if time.monotonic() - logged_at >= _PROGRESS_SECONDS:
                logged_at, done = time.monotonic(), sum(one.done for one in requests)
                log.info(
                    f"evaluating: {done:,} of {len(requests):,} answers are finished, after "
                    f"{sum(one.generated for one in requests):,} tokens; "
                    "--rollout-max-response-len limits their length"
                )
            tokens = decoder.step()
        return [one.ids[-one.generated :] for one in requests]

    def _batch_size(self, jobs: Sequence[Job]) -> int:
        """How many of the longest answers fit beside the training state, with space to copy their
        KV cache."""
        longest = max(len(job.ids) + job.sampling.max_tokens for job in jobs if job.sampling)
        facts, kind = self._facts, device_kind(self.device.type)
        each = longest * facts.kv_values * self._model.dtype.itemsize + facts.state_bytes
        kind.empty_cache()
        free = _HOST_SHARE * host_bytes() if kind.is_host else kind.module.mem_get_info()[0]
        return max(1, min(ANSWERS_AT_ONCE, int(free / max(1, 3 * each))))

    def _image_inputs(self, job: Job) -> tuple[ImageInput, ...]:
        reader = self._images
        if reader is None:
            return ()
        return tuple(
            reader.stored_input(one.key, one.size, partial(bytes, one.data)) for one in job.images
        )
