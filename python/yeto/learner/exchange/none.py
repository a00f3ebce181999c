# SPDX-License-Identifier: Apache-2.0
"""--exchange none: the only island has the optimizer, and now and then uploads to the syncer all
that another machine or a fleet needs to continue. With a bucket, the values go there instead."""

import json
import threading
import time
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import numpy as np

from yeto._core import Boundary as NativeBoundary
from yeto._reports import FinalReport, ReadyReport, StepReport, StoredState
from yeto.errors import YetoError
from yeto.learner.batches import Step
from yeto.learner.data.feed import Feed
from yeto.learner.exchange.base import POLL_S
from yeto.learner.exchange.boundary import Boundary, GradientSource, SavedSession, Shared
from yeto.learner.exchange.bucket_state import BucketState, state_bucket
from yeto.learner.exchange.flat_state import FlatState
from yeto.learner.exchange.optimizer_recipe import optimizer_recipe
from yeto.learner.exchange.relay_fallback import RelayFallback
from yeto.learner.exchange.weights import WeightExchange
from yeto.learner.heartbeat import report_progress
from yeto.learner.log import log
from yeto.learner.process.signals import Preempted
from yeto.learner.ranks import Ranks
from yeto.learner.trainer import StepResult, TrainerState
from yeto.learner.training.parts import TrainingParts
from yeto.learner.versions.outbox import Outbox

_LEAVING_S = 3.0  # Of the grace period, kept for leaving the run.
_UPLOAD_MARGIN = 1.25  # A new upload may take so much longer than the measured rate says.
_LONG_STEP = 0.05  # Of the grace period.
# What the session's calls raise once a signal has ended it.
_SESSION_ENDED = (RuntimeError, YetoError, Preempted)


def finishing_saves_more(sent: float, reach: float, new_reach: float, parts: int) -> bool:
    """Whether the upload under way would complete a state, or else its weights, and a new upload
    would not. It has `sent` a share of a state and has time for `reach` more; a new one has time
    for `new_reach`. The weights are the first of a state's equal `parts`."""
    return any(sent < goal <= sent + reach and new_reach < goal for goal in (1, 1 / parts))


class NoExchange(WeightExchange):
    """It takes its steps as with weight exchange, but the syncer never pulls or broadcasts."""

    merges = False
    _bucket: BucketState | None = None  # Only on rank 0.
    _fallback: RelayFallback | None = None  # With `_bucket`.
    _sent_step: int | None = None
    _copy_s = 0.0  # How long it took to gather the last state.
    _are_steps_long = False
    _optimizer_lost_at: int | None = None  # Reported once a step has gone without it.
    _is_state_wanted = False
    _is_state_put_off = False  # Until the versions before it are uploaded.
    _was_sending = False  # Then the last report may still ask for the state that was sent.

    def __init__(self, parts: TrainingParts) -> None:
        super().__init__(parts)
        self._flat = FlatState(self._options, self._trainer, self._ranks)
        self._parts_sent = self._flat.parts
        self._outbox = Outbox(Path(self._options.out_dir))
        # The ranks that have values of their own.
        self._senders = self._ranks.apart() if self._trainer.parameters().slices else Ranks()

    @property
    def _session(self) -> NativeBoundary:
        """Only rank 0 has one."""
        boundary = self.boundary
        return cast(NativeBoundary, boundary.session if isinstance(boundary, Shared) else boundary)

    @property
    def _uplink(self) -> NativeBoundary | BucketState:
        """What moves the state's values."""
        return self._bucket or self._session

    def upload_facts(self) -> dict[str, Any]:
        if self._bucket is None:
            return {}
        error = self._bucket.error or self._checkpointer.store_error
        return {"state_upload_s": self._bucket.seconds, "store_error": error}

    def _check_stop(self) -> None:
        if self._stop.requested:
            raise Preempted

    # Joining.

    def _connect(
        self, terms: dict[str, str], saved: SavedSession, source: GradientSource | None = None
    ) -> Boundary:
        recipe = optimizer_recipe(self._options, self._trainer)  # For a fleet that continues.
        return super()._connect(terms, SavedSession(), GradientSource(recipe, lambda _: None))

    def leases(self, ready: ReadyReport) -> None:
        return None

    def catch_up(self, ready: ReadyReport, feed: Feed) -> None:
        ranks, state = self._ranks, self._state
        values = None
        if (url := state_bucket()) and ranks.rank == 0:
            self._bucket = BucketState(url, self._session, self._flat.count, self._check_stop)
            self._fallback = RelayFallback(self._options, self._bucket, self._checkpointer)

        def download() -> tuple[StoredState, bool] | None:
            nonlocal values
            stored = self._uplink.take_state() if ready.global_step > state.counts.steps else None
            if stored is None:
                return None
            values = stored.values  # They stay on rank 0.
            return replace(stored, values=None), len(values) > 1

        with self._stop.during(self.leave):
            stored, has_optimizer = ranks.first(download) or (None, False)
        # Weights alone are worth less than an older snapshot with its optimizer state.
        if stored is not None and (has_optimizer or state.counts.steps == 0):
            self._flat.load(values, stored.step)
            state.restore(self._as_snapshot(stored, feed))
            self._checkpointer.lost = self._checkpointer.steps_after(stored.step, stored.tokens)
            source = "the bucket" if url else "the syncer"
            log.info(f"resuming from {source}: {stored.step} steps, {stored.tokens:,} tokens")
            if not has_optimizer:
                self._optimizer_lost_at = stored.step
                log.warning(
                    "the optimizer starts anew, because the syncer keeps only the state of AdamW "
                    "and Muon in the built-in backends; --snapshot-store keeps any state"
                )
        ranks.first(lambda: self._session.set_progress(state.counts.steps, state.counts.tokens))
        self._trainer.call_between_passes(self._send_during_step)

    # The syncer's checkpoint has a part of what a snapshot has, in another format.

    def _as_snapshot(self, stored: StoredState, feed: Feed) -> dict[str, Any]:
        """For `TrainingState.restore`. A fleet's note has only the agenda."""
        note = json.loads(stored.note or "{}")
        saved = {
            "steps": stored.step,
            "tokens": stored.tokens,
            "targets": note.get("targets", 0),
            "rate_was_positive": self._options.inner_lr > 0,
            "agenda": note,
            **note.get("step_settings", self._trainer.step_settings()),
        }
        schedule = {"steps": stored.step, "heard_tokens": 0, "own_tokens": stored.tokens}
        return saved | {"schedule": schedule, "cursor": feed.cursor_after(stored.rows)}

    def _as_stored(self) -> StoredState:
        """Without the values."""
        state, counts = self._state, self._state.counts
        rows = state.feed.rows_done() if state.feed else []
        note = {
            "targets": counts.targets,
            "step_settings": self._trainer.step_settings(),
            **state.agenda.state(),
        }
        return StoredState(counts.steps, counts.tokens, rows, json.dumps(note).encode(), None)

    # A turn of the loop.

    def after_version_upload(self) -> None:
        """A state that had to wait goes first, so that versions cannot hold it off for ever."""
        if self._is_state_put_off:
            self._is_state_put_off = False
            self._send_state()

    def await_turn(self) -> bool:
        """Training waits while its work can be saved nowhere."""
        if state_bucket() and self._ranks.first(self._must_wait):
            log.warning("training waits: neither the bucket nor the controller takes its state")
            self.pause("snapshot")
            while self._ranks.first(self._must_wait):
                self.poll()
            self.resume()
        return super().await_turn()

    def _must_wait(self) -> bool:
        fallback = self._fallback
        return bool(fallback and fallback.is_nothing_saved() and not self.is_short_of_time())

    def _is_fallback_due(self) -> bool:
        return bool(self._fallback and self._fallback.take_turn(self._state.counts.steps))

    def _save_for_controller(self) -> None:
        if self._checkpointer.stop_skipping():
            self._state.mark_unsaved()
        self.save()

    def save_between_steps(self, is_snapshot_due: bool) -> None:
        if state_bucket() and self._ranks.first(self._is_fallback_due):
            self.pause("snapshot")
            self._save_for_controller()
            self.resume()
        is_wanted, self._is_state_wanted = self._is_state_wanted, False
        self._is_state_put_off = is_wanted and not self._ranks.first(self._outbox.is_empty)
        is_wanted = is_wanted and not self._is_state_put_off
        if self._trainer.parameters().is_on_accelerator:
            # The upload comes first, so that slow snapshots cannot hold it off for ever.
            if not self._send_in_background(is_wanted):
                super().save_between_steps(is_snapshot_due)
            return
        super().save_between_steps(is_snapshot_due)
        if is_wanted:
            self.pause("snapshot")
            self._send_state()
            self.resume()

    def after_step(self, batch: Step, result: StepResult, feed: Feed, seconds: float) -> None:
        super().after_step(batch, result, feed, seconds)
        if result.applied and self._optimizer_lost_at is not None:
            self._metrics.emit({"event": "optimizer_reset", "at_step": self._optimizer_lost_at})
            self._optimizer_lost_at = None
        if not self._are_steps_long:
            self._are_steps_long = self._agree(seconds > _LONG_STEP * self._options.preempt_grace)

    def _hear(self, report: StepReport) -> None:
        super()._hear(report)
        self._is_state_wanted = report.state_wanted

    def _interruptible(self) -> AbstractContextManager[None]:
        """The session stays open for the last upload."""
        return self._stop.during(
            self._session.stop_pausing if self._ranks.rank == 0 else lambda: None
        )

    # Saving.

    def save_last(self) -> None:
        self.pause("snapshot")
        if self._options.discard_checkpoint and self.end_reason == "limit":
            self._parts_sent = 1  # Nothing will be trained from here.
            self._send_state()
            return
        self._send_state()
        self.save()

    def save_after_signal(self) -> None:
        """The upload starts before the snapshot, which may be lost with the machine."""
        if self._state.feed is None:  # The syncer's own state has not been loaded yet.
            return
        with suppress(*_SESSION_ENDED):
            if self._ranks.first(self._should_send_now):
                self._send_state()
        super().save_after_signal()
        with suppress(*_SESSION_ENDED):
            is_stored = self._await_upload()
            if is_stored and self._ranks.share(self._sent_step != self._state.counts.steps):
                self._send_state()
                is_stored = self._await_upload()
            if not is_stored:
                log.info("the syncer did not get all of the last state within --preempt-grace")
        if self._bucket is not None:
            self._bucket.close()

    def _send_in_background(self, is_wanted: bool) -> bool:
        """Returns whether it sends. If the host copy is in use, a later step does: the syncer
        keeps asking."""
        is_free = not (self._checkpointer.is_busy() or self._was_sending or self._stop.requested)
        sends = is_wanted and self._ranks.share(is_free)
        if sends:
            self._send_state(in_background=True)
        self._was_sending = self._checkpointer.is_being_read
        return sends

    def _send_during_step(self) -> None:
        """A long step may outlast the grace period, so a signal uploads the step before it."""
        if self._are_steps_long and self._agree(self._stop.requested and self._should_send_now()):
            self._send_state()

    def _should_send_now(self) -> bool:
        """After a signal, on rank 0."""
        if self._sent_step == self._state.counts.steps:
            return False
        progress = self._uplink.upload_progress()
        if progress is None:
            return True
        share, seconds = progress
        left = self._stop.left - _LEAVING_S
        new_reach = (left - self._copy_s) / (_UPLOAD_MARGIN * seconds)
        return not finishing_saves_more(share, left / seconds, new_reach, self._flat.parts)

    def _agree(self, decision: bool) -> bool:
        """Rank 0's decision, on the ranks that send values."""
        return bool(self._ranks.share(decision)) if self._senders.size > 1 else decision

    def _send_state(self, in_background: bool = False) -> None:
        """Copies the state to rank 0, from where it is uploaded during training. `in_background`:
        training also continues while it is copied."""
        self._is_state_wanted = False
        self._sent_step = self._state.counts.steps
        if self._ranks.rank >= self._senders.size:
            return
        stored = self._as_stored()

        def send_copy(copy: TrainerState) -> None:
            try:
                self._send(stored, copy)
            except RuntimeError:
                if not self._stop.requested:  # A signal may have ended the session.
                    raise

        if in_background:
            self._checkpointer.read_in_background(self._trainer.state_dict(), send_copy)
        else:
            self._checkpointer.await_reader()
            self._send(stored, None)

    def _send(self, stored: StoredState, copy: TrainerState | None) -> None:
        senders = self._senders
        if senders.rank != 0:
            if senders.share(None):
                self._flat.gather(None, senders, copy, self._parts_sent)
            return
        self._outbox.wait(self.is_short_of_time)  # A lost version must be trained again.
        is_filled = False

        def fill(out: np.ndarray) -> None:
            nonlocal is_filled
            is_filled = senders.share(True)
            begun = time.monotonic()
            self._flat.gather(out, senders, copy, self._parts_sent)
            self._copy_s = time.monotonic() - begun

        place = stored.step, stored.tokens, stored.rows, stored.note
        try:
            self._uplink.send_state(*place, self._parts_sent, fill, copy is not None)
        finally:
            if not is_filled:  # The other ranks wait for the answer.
                senders.share(False)

    def _await_upload(self) -> bool:
        self._checkpointer.await_reader()
        seconds = self._stop.left - _LEAVING_S
        return bool(self._ranks.first(lambda: self._session.await_state(max(0.1, seconds))))

    # Leaving.

    def finalize(self) -> FinalReport:
        """Waits for the last upload. After a signal, it does so for most of the grace period."""

        def leave_later() -> None:
            timer = threading.Timer(self._stop.left - _LEAVING_S, self.leave)
            timer.daemon = True
            timer.start()

        state = self._state
        with self._stop.during(leave_later):
            if state_bucket() and self._ranks.first(self._is_last_state_refused):
                return self._end_without_syncer()
            if state.stops_early and self._ranks.rank == 0:
                self._await_last_state()
            self._report_early_stop()
            final = self.boundary.finalize(self.end_reason)
        bucket, values = self._bucket, None

        def download() -> None:
            nonlocal values
            values = bucket.take_weights(final.global_step) if bucket else None

        if bucket is not None:
            bucket.close()
        if final.global_step > state.counts.steps:  # An earlier process trained these weights.
            if state_bucket():
                self._ranks.first(download)
                self._flat.load(values, final.global_step)
            state.run_tokens = self._ranks.first(lambda: self._session.poll().run_tokens)
        return final

    def _is_last_state_refused(self) -> bool:
        """Waits until the bucket has it, or has failed."""
        bucket, fallback = self._bucket, self._fallback
        while bucket and fallback and bucket.is_uploading() and not self._stop.requested:
            if fallback.is_needed():
                return True
            time.sleep(POLL_S)
        return False

    def _end_without_syncer(self) -> FinalReport:
        """The syncer would wait for the last state for ever. The controller gets the last snapshot
        and the result from the node daemon, and ends the run."""
        if self._bucket is not None:
            self._bucket.close()
        if not self._options.discard_checkpoint:
            self._save_for_controller()
        self._report_early_stop()
        steps = self._state.counts.steps
        return FinalReport(steps, [steps], [0], lowest=True)

    def _await_last_state(self) -> None:
        while not (self._stop.requested or self._session.await_state(1.0)):
            if not self._session.poll().connected:
                return  # `finalize` knows how long to wait for a syncer.
            report_progress()
