# SPDX-License-Identifier: Apache-2.0
"""Evaluates and saves the run's weights between steps, as the `Agenda` says."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from yeto.learner.exchange.base import IslandExchange
from yeto.learner.heartbeat import report_progress
from yeto.learner.log import log
from yeto.learner.process.signals import Preempted
from yeto.learner.reporting.metrics import score_text
from yeto.learner.trainer import Score
from yeto.learner.training.parts import TrainingParts
from yeto.learner.versions.agenda import Duty
from yeto.learner.versions.outbox import Outbox
from yeto.learner.versions.position import Position
from yeto.learner.versions.weights import holding_merged


class VersionDuties:
    """All ranks call each method. `once` is that of `JointEvaluation`."""

    def __init__(
        self, parts: TrainingParts, exchange: IslandExchange, once: Callable[..., None]
    ) -> None:
        self._options = parts.options
        self._parameters = parts.trainer.parameters()
        self._state = parts.state
        self._agenda = parts.state.agenda
        self._evaluator, self._versions = self._agenda.evaluator, self._agenda.versions
        self._ranks, self._stop = parts.process.ranks, parts.process.stop
        self._metrics = parts.process.metrics
        self._exchange = exchange
        self._once = once
        self._outbox = Outbox(Path(parts.options.out_dir))
        self._has_announced_end = False

    def do_what_is_due(self, may_pause: bool) -> None:
        """Or waits for the island that does it: nothing may be trained on weights that are still
        to be evaluated or saved. `Agenda.duty` explains `may_pause`."""
        exchange = self._exchange
        if self._evaluator is None and self._versions is None:
            return
        if exchange.merges and not self._agenda.has_heard:
            return  # Its snapshot may be older than the note.
        has_paused = False
        while True:
            now = exchange.position()
            duty = None if self._stop.requested else self._agenda.duty(now, may_pause)
            if (duty := self._ranks.share(duty)) is None:
                raise Preempted
            if duty.ends:
                self._stop_early()
            if not (duty.collects or duty.evaluates or duty.saves or duty.waits):
                break
            if not has_paused:
                exchange.pause("eval")
            has_paused = True
            report_progress()
            if not duty.waits:
                self._do(duty, now)
            elif exchange.poll().draining:
                break
        if has_paused:
            exchange.resume()

    def await_last_score(self) -> None:
        """The values that the --eval-worker still has may be the best."""
        if self._evaluator is None or not self._options.eval_worker:
            return
        self._exchange.pause("eval")
        if self._ranks.share(self._evaluator.await_worker(lambda: self._stop.requested)):
            self._once(self._collect)

    def _do(self, duty: Duty, now: Position) -> None:
        agenda, evaluator, boundary = self._agenda, self._evaluator, self._exchange.boundary
        if duty.uploads:
            self._await_uploads()  # On a slow link, they would otherwise pile up.
        agenda.begin(boundary)
        if duty.collects:
            self._once(self._collect)
        if duty.saves or duty.evaluates:
            self._once(lambda: self._evaluate(duty, now) if evaluator else self._save_unscored(now))
        agenda.finish(now, duty.evaluates)
        if self._ranks.rank == 0:
            if duty.uploads:
                self._outbox.request_upload()
            elif evaluator and evaluator.has_passed_best:
                self._outbox.hurry()  # Until now, the checkpoint was as good as the best version.
        if duty.uploads and agenda.holds_fleet:
            self._await_uploads()
        agenda.publish(boundary)

    def _await_uploads(self) -> None:
        def is_preempted() -> bool:
            self._outbox.wait(self._exchange.is_short_of_time)
            return self._stop.requested

        if self._ranks.first(is_preempted):
            raise Preempted
        self._exchange.after_version_upload()

    def _save(self, now: Position, step: int | None, score: Score | None) -> None:
        assert self._versions is not None
        if step:  # Otherwise nothing is merged yet.
            self._versions.draft(step, score)
            self._versions.keep(step, now)

    def _save_unscored(self, now: Position) -> None:
        if not self._exchange.merges:
            self._save(now, self._state.counts.steps, None)
            return
        with holding_merged(self._parameters, self._exchange.boundary) as step:
            self._save(now, step, None)

    def _evaluate(self, duty: Duty, now: Position) -> None:
        assert self._evaluator is not None
        save = (lambda score: self._save(now, score.step, score)) if duty.saves else None
        state = self._state
        progress = state.loss, state.run_tokens, state.counts.steps
        if event := self._evaluator.evaluate(
            self._exchange.boundary, *progress, save, duty.evaluates
        ):
            self._report(event)

    def _collect(self) -> None:
        assert self._evaluator is not None
        self._report(self._evaluator.collect())

    def _report(self, event: dict[str, Any]) -> None:
        self._metrics.emit(event)
        log.info(f"held-out loss {score_text(self._options, event)}")
        if "hint" in event:
            log.info(f"hint: {event['hint']}")

    def _stop_early(self) -> None:
        if not self._has_announced_end:
            self._has_announced_end = True
            log.info(
                f"stopping early: the held-out {self._options.best_metric or 'loss'} has stopped "
                "improving; to train on, resume with --early-stop off"
            )
        is_launched = self._options.run_dir is not None
        if self._exchange.merges and is_launched and not self._agenda.holds_fleet:
            self._exchange.ask_to_finish()  # This island trains on until the final sync.
        else:
            self._state.stops_early = True
