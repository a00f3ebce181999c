# SPDX-License-Identifier: Apache-2.0
"""The lines of supervised steps, in metrics.jsonl and in the log."""

import time
from typing import Any

from yeto.learner.exchange.base import IslandExchange
from yeto.learner.reporting.metrics import Progress, Window, resident_bytes
from yeto.learner.training.parts import TrainingParts


class StepLog:
    def __init__(self, parts: TrainingParts, exchange: IslandExchange, progress: Progress) -> None:
        self._parts = parts
        self._state = parts.state
        self._exchange = exchange
        self._progress = progress
        self._logged_step = parts.state.counts.steps

    def write_if_due(self) -> None:
        every = self._progress.every
        is_due = self._state.counts.steps // every > self._logged_step // every
        if is_due and self._exchange.has_finished_step:
            self._write(is_complete=False)

    def finish(self, is_complete: bool) -> None:
        """`is_complete`: all that was planned is trained."""
        self._write(is_complete)
        if is_complete:
            self._progress.complete(self._state.counts.steps)

    def _write(self, is_complete: bool) -> None:
        state, report = self._state, self._exchange.report
        if not (state.window.weight and state.counts.steps > self._logged_step):
            return
        self._logged_step = state.counts.steps
        window, state.window = state.window, Window()
        wall = max(1e-9, time.monotonic() - window.started)
        line: dict[str, Any] = {
            "step": state.counts.steps,
            "global_step": report.global_step if report.versions else None,
            "tokens": state.counts.tokens,
            "targets": state.counts.targets,
            "tokens_global": report.run_tokens,
            "loss": window.loss_sum / window.weight,
            "metrics": window.tally.means() or None,
            "lr": self._exchange.lr,
            "grad_norm": self._exchange.grad_norm,
            "clip_share": window.clipped / max(1, window.steps),
            "tok_s": window.tokens / wall,
            "target_tok_s": window.targets / wall,
            "step_s": window.seconds / max(1, window.steps),
            "interval_s": wall,
            "store_error": self._parts.checkpointer.store_error,
            **self._exchange.upload_facts(),
            "data_wait_s": window.data_seconds,
            "boundary_ms": window.boundary_ms,
            "mem_bytes": resident_bytes(),
            "fill": window.own_tokens / max(1, window.padded),  # A small batch leaves ranks idle.
            "epoch": state.feed.epoch if state.feed else 0,
            "nan_steps": state.guard.skipped,
            **self._parts.trainer.step_metrics(window.tokens / max(1e-9, window.seconds)),
        }
        if self._parts.options.kind.unit == "images":
            line["images_s"] = window.weight / wall  # Each image has the weight 1.
        if is_complete or state.schedule.has_end:
            share = 1.0 if is_complete else state.schedule.progress
            line.update(progress=share, eta_s=self._progress.seconds_left(share))
        if window.pushes or window.applied:
            line.update(
                versions=report.versions,
                staleness_max=report.staleness_max,
                pushes=window.pushes,
                push_bytes=window.push_bytes,
                push_norm=report.push_norm,
                pulls_waiting=report.pulls_waiting,
                blocked_ms=window.blocked_ms,
            )
        self._parts.process.metrics.emit(line)
        self._progress.step(line, len(report.live), list(report.versions))
