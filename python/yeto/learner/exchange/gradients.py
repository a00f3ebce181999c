# SPDX-License-Identifier: Apache-2.0
"""--exchange gradients: the island trains the micro-batches that the syncer asks for, and the
syncer takes the optimizer steps and ends the run."""

import weakref

from yeto._reports import ReadyReport, StepReport
from yeto.learner.batches import Step
from yeto.learner.data.feed import Feed
from yeto.learner.exchange.base import IslandExchange
from yeto.learner.exchange.boundary import Boundary, GradientBoundary, GradientSource, SavedSession
from yeto.learner.exchange.optimizer_recipe import optimizer_recipe
from yeto.learner.heartbeat import report_progress
from yeto.learner.trainer import StepResult
from yeto.learner.versions.position import Position, position_at


class GradientExchange(IslandExchange):
    """`counts.steps` is the run's newest optimizer step that this island has seen or pushed to.

    Each report of the boundary gets a turn of the loop. Only one from `await_quota` permits a
    micro-batch, because the syncer measures the island's speed from that call on.
    """

    boundary: GradientBoundary
    _step_limit = 0
    _quota = 0  # The examples that may be trained in this turn.
    _has_trained = False  # In the last turn.
    _has_data = True

    def _connect(
        self, terms: dict[str, str], saved: SavedSession, source: GradientSource | None = None
    ) -> Boundary:
        trainer = self._trainer
        weak = weakref.proxy(trainer)  # The collector cannot see the session's references.
        recipe = optimizer_recipe(self._options, trainer)
        source = GradientSource(
            recipe, lambda out: weak.take_gradient(out), trainer.gradient_transfers()
        )
        return super()._connect(terms, saved, source)

    def _begin(self, ready: ReadyReport) -> None:
        training = self._trainer.data.training
        # A round is an optimizer step.
        limits = ready.total_steps, self._options.local_steps, training.data_steps
        self._step_limit = min(filter(None, limits), default=0)
        self._state.schedule.join(ready.run_tokens, ready.global_step, self._step_limit)
        self._state.agenda.join(ready.seat, self._position_at)

    def _position_at(self, step: int) -> Position:
        return position_at(step, self._trainer.data.training, self._step_limit)

    def describe_batch(self) -> str:
        training = self._trainer.data.training
        return f"global batch size {training.batch}, up to {training.at_once} at a time here"

    def await_turn(self) -> bool:
        if self._has_trained:
            self._has_trained = False
            return True
        self._ask_syncer(self.boundary.await_quota)
        self._quota = 0 if self.report.pushed else self.report.samples_wanted
        if self._has_data and self.report.draining:
            self.end_reason = "drain"
        return self._has_data and not self.report.draining

    @property
    def may_pause(self) -> bool:
        """At any other moment, a pause would hold up a round or let the sum grow stale."""
        report = self.report
        return bool(report.pushed or not report.samples_wanted) and not report.samples_summed

    def pause(self, phase: str) -> None:
        self._quota = 0  # It will be out of date.
        super().pause(phase)

    def position(self) -> Position:
        # Unlike `counts.steps`, the version falls if the syncer loses steps.
        return self._position_at(self.report.versions[0])

    def next_batch(self, feed: Feed) -> Step | None:
        quota, self._quota = self._quota, 0
        if not quota:
            return None
        batch = self._read(lambda: feed.take(quota))
        self._has_data = self._has_trained = batch is not None
        return batch

    def train(self, batch: Step) -> StepResult:
        result = self._trainer.accumulate(batch)
        if result.applied:
            self._state.count(batch, result, steps=0)
        return result

    def after_step(self, batch: Step, result: StepResult, feed: Feed, seconds: float) -> None:
        # A step needs all its positions, also those whose loss was not finite.
        rows, samples = feed.done(batch, skipped=False), len(batch.positions)
        tokens, weight = (result.tokens, batch.work.weight) if result.applied else (0, 0)
        self._state.window.seconds += seconds
        self._ask_syncer(lambda: self.boundary.step(tokens, rows, samples, weight))

    @property
    def has_finished_step(self) -> bool:
        return bool(self.report.pushed)

    def end_steps(self) -> bool:
        if self._state.stops_early:
            return False
        is_at_limit, is_at_end = self.end_reason == "limit", self._state.schedule.progress >= 1
        if self.report.samples_summed and (is_at_limit or not is_at_end):
            self._count_push(self.report.versions[0])  # `finalize` will push it.
        return is_at_limit or is_at_end

    def _hear(self, report: StepReport) -> None:
        state, counts, version = self._state, self._state.counts, report.versions[0]
        if report.applied or report.run_tokens > state.run_tokens:
            report_progress()  # An island without a quota is not hung while the run advances.
        report.global_step = max(version, report.global_step)  # Heartbeats lag behind.
        super()._hear(report)
        for _, base_version, _ in report.pushed:
            self._count_push(base_version)
        counts.steps = max(counts.steps, report.global_step)
        counts.rate_was_positive = version > 0 and self._options.inner_lr > 0
        self.lr, self.grad_norm = (report.lr, report.grad_norm) if report.lr else (None, None)
        state.schedule.heard(report.run_tokens, counts.steps)
        self._checkpointer.stepped(counts.steps, counts.tokens)

    def _count_push(self, base_version: int) -> None:
        state = self._state
        state.counts.steps = max(state.counts.steps, base_version + 1)
        state.window.steps += 1
        state.window.clipped += self.report.grad_norm > self._options.clip
