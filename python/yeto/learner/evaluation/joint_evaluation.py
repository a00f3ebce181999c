# SPDX-License-Identifier: Apache-2.0
"""The held-out loss, with its batches split over the ranks of an island."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from yeto.learner.batches import Step
from yeto.learner.evaluation.scale import with_scale
from yeto.learner.evaluation.selection import Metric
from yeto.learner.heartbeat import report_progress
from yeto.learner.process.hang_watch import collective_work
from yeto.learner.process.signals import Preempted, StopRequest
from yeto.learner.ranks import Ranks
from yeto.learner.tally import Tally
from yeto.learner.trainer import Score, Trainer


class _Batch(NamedTuple):
    source: str
    number: int  # Among those of its source.
    step: Step


_Losses = dict[tuple[str, int], list[float]]  # Of the examples of each batch.


class JointEvaluation:
    """All ranks of a sharded model run the code that evaluates. Otherwise only rank 0 does, since
    it also samples and saves, and the others wait for it to ask for their help."""

    def __init__(
        self,
        trainer: Trainer,
        ranks: Ranks,
        stop: StopRequest,
        metric: Metric | None = None,
        scale: Callable[[], str] = str,
    ) -> None:
        """`scale` gives the `loss_scale`, which is known only once the reference is loaded."""
        self._scale = scale
        self._metric = metric
        self._trainer, self._ranks, self._stop = trainer, ranks, stop
        self._parameters = trainer.parameters()
        self._splits = trainer.splits_evaluation and ranks.size > 1
        self._has_helpers = self._splits and not self._parameters.sharded
        self._scored = False

    def once(self, call: Callable[[], Any]) -> Any:
        """As `Parameters.once`, for a `call` that may use `score`."""
        if not self._has_helpers:
            return self._parameters.once(self._ranks, call)
        ranks, result, self._scored = self._ranks, None, False
        if ranks.rank == 0:
            # Any other error ends the island without a word: the helpers may be in a collective.
            with suppress(Preempted):
                result = (call(),)
        while (told := ranks.share(result)) == "score":
            with suppress(Preempted):
                self._with_metric(self._score_together())
        if told is None:
            raise Preempted
        if self._scored:  # Rank 0 has its training weights back.
            self._copy_weights()
        return told[0]

    def score(self) -> Score:
        """Of the weights that the caller has in the tensors. Raises Preempted after a signal."""
        if not self._splits:
            return self._with_metric(self._trainer.score(self.check_stop))
        if self._has_helpers:
            self._ranks.share("score")
        return self._with_metric(self._score_together())

    def _with_metric(self, score: Score) -> Score:
        if self._metric:
            score = self._metric.add_to(score, lambda: self._stop.requested)
        return with_scale(score, self._scale())

    def check_stop(self) -> None:
        """Between passes. Ranks that share a model end together."""
        if not self._parameters.sharded:
            self._stop.check()
        elif self._ranks.share(self._stop.requested):
            raise Preempted

    def _copy_weights(self) -> None:
        self._parameters.broadcast(range(len(self._parameters.names)), self._ranks)

    def _score_together(self) -> Score:
        ranks, data = self._ranks, self._trainer.data
        if self._has_helpers:
            self._scored = True
            self._copy_weights()
        heldout = {name: list(some) for name, some in data.heldout.items()}
        batches = [_Batch(name, *one) for name, some in heldout.items() for one in enumerate(some)]
        batches.sort(key=lambda one: one.step.work.tokens)  # The ranks get similar passes.
        own: _Losses = {}
        tally = Tally()
        self._trainer.take_tally()
        short: list[_Batch] = []
        long: list[_Batch] = []
        for name, number, step in batches:
            if split := self._trainer.split_heldout(step):
                heldout[name][number] = replace(step, parts=split.parts)
            (long if split else short).append(_Batch(name, number, split or step))
        self._add_own(short, 1, own, tally)
        self._add_own(long, self._trainer.ranks_per_row, own, tally)
        of_ranks = ranks.gather(own)

        def added(key: tuple[str, int]) -> list[float]:
            return list(map(float, np.sum([one[key] for one in of_ranks if key in one], axis=0)))

        losses = {name: [added((name, n)) for n in range(len(heldout[name]))] for name in heldout}
        score = Score.of_examples(heldout, losses, data.digests()["data"])
        return replace(score, metrics=Tally().merge(ranks.gather(tally)).means())

    @collective_work()
    def _add_own(
        self, batches: list[_Batch], ranks_per_batch: int, own: _Losses, tally: Tally
    ) -> None:
        ranks = self._ranks
        for first in range(0, len(batches), ranks.size // ranks_per_batch):
            if ranks.share(self._stop.requested):
                raise Preempted
            if (number := first + ranks.rank // ranks_per_batch) < len(batches):
                batch = batches[number]
                own[batch.source, batch.number] = self._trainer.example_losses([batch.step])[0]
                tally.merge([self._trainer.take_tally()])
            elif self._parameters.sharded:  # The others need this rank's weights.
                self._trainer.example_losses([batches[first].step])
                self._trainer.take_tally()
            report_progress()
