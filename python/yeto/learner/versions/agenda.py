# SPDX-License-Identifier: Apache-2.0
"""Decides when the run's weights are evaluated or saved, and which island does it.

Its state is a part of the run's checkpoint. One island sends it with its weights. A fleet keeps it
in the syncer's note, which also names the island that does the work, the writer.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from typing import Any, cast

from yeto._reports import Note, StepReport
from yeto.learner.evaluation.evaluator import Evaluator
from yeto.learner.exchange.boundary import Boundary
from yeto.learner.options import Options
from yeto.learner.versions.interval import Interval
from yeto.learner.versions.position import Position
from yeto.learner.versions.saved import SavedVersions


@dataclass(frozen=True)
class Duty:
    """What an island must do before it trains on."""

    collects: bool = False  # The score of the --eval-worker.
    evaluates: bool = False  # On schedule. A saved version is evaluated in any case.
    saves: bool = False
    uploads: bool = False  # The controller must get what is saved before the run depends on it.
    waits: bool = False  # For the writer or the syncer.
    ends: bool = False  # By --early-stop.


class Agenda:
    """Only the answers on rank 0 count."""

    def __init__(
        self, options: Options, evaluator: Evaluator | None, versions: SavedVersions | None
    ) -> None:
        self._options = options
        self.evaluator = evaluator
        self.versions = versions
        self._seat = options.seat or 0
        self._live: Sequence[int] = ()
        self._note: Note | None = None  # None: the island is alone, or its syncer is too old.
        self._adopted: tuple[int, bytes] | None = None
        self._position_at: Callable[[int], Position] | None = None
        self._done = Position()  # Nothing is left to save up to here.
        self._evaluations = Interval.of_evaluations(options)
        self._owes_evaluation = False
        self._has_lost_score = False  # The worker of an earlier writer was computing it.
        self.has_heard = False
        decides = options.early_stop or options.load_best_model_at_end
        self._evaluations_decide = bool(evaluator and decides and not options.eval_worker)
        # Otherwise an evaluation may be put off.
        self._is_exact = self._evaluations_decide or bool(evaluator and options.eval_steps)

    def join(self, seat: int, position_at: Callable[[int], Position] | None) -> None:
        """`position_at` is for a fleet whose islands all pass the same positions."""
        self._seat = seat
        self._position_at = position_at

    @property
    def holds_fleet(self) -> bool:
        """Whether the fleet stays at a step until the writer is done with it."""
        has_reason = self._is_exact or self.versions is not None
        return has_reason and self._position_at is not None and self._note is not None

    def state(self) -> dict[str, Any]:
        return {
            "evaluator": self.evaluator.state() if self.evaluator else None,
            "done": asdict(self._done),
            "owes_evaluation": self._owes_evaluation,
            "is_worker_busy": bool(self.evaluator and self.evaluator.is_worker_busy),
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Takes the state that this process starts from."""
        self._adopt(state)

    def _adopt(self, state: dict[str, Any]) -> None:
        self._done = Position(**state.get("done", {}))
        if self._position_at:  # The run may have been made longer.
            self._done = self._position_at(self._done.step)
        if self.evaluator:
            self.evaluator.restore(state.get("evaluator") or {})
            self._owes_evaluation = state.get("owes_evaluation", False)
            self._has_lost_score = state.get("is_worker_busy", False)

    def hear(self, report: StepReport) -> None:
        """Takes each report of the boundary."""
        self.has_heard = True
        self._live = report.live
        self._note = note = report.note
        if note and note.term and (note.term, note.text) != self._adopted:
            take = self.restore if self._adopted is None else self._adopt
            self._adopted = note.term, note.text
            take(json.loads(note.text or "{}"))

    def duty(self, now: Position, may_pause: bool) -> Duty:
        """Unless `may_pause`, an evaluation that need not be exact is put off."""
        note = self._note
        if note and not note.term:
            return Duty(waits=self.holds_fleet)
        if self._has_enough and not self._owes_evaluation:
            # Otherwise a restarted syncer could end the run at an earlier step.
            is_early = self.holds_fleet and note is not None and not note.is_durable
            return Duty(waits=is_early, ends=not is_early)
        if self.holds_fleet and now.step < self._done.step:
            return Duty()  # The newest weights have not arrived here.
        if self._is_writer:
            self._owes_evaluation |= self._has_lost_score
            self._has_lost_score = False
            return self._due(now, may_pause)
        if self.holds_fleet:
            due = self._due(now, may_pause=False)
            return Duty(waits=due.saves or due.evaluates)
        if note is None:  # This island keeps the pace, in case it must take over.
            self.finish(now, evaluated=True)
        return Duty(waits=self._owes_evaluation and self._evaluations_decide)

    def begin(self, boundary: Boundary) -> None:
        """Islands that cannot foresee an evaluation pause while the note says that it is owed."""
        if self._evaluations_decide and not self.holds_fleet:
            self.publish(boundary)

    def finish(self, now: Position, evaluated: bool) -> None:
        self._done = now
        self._owes_evaluation = self._owes_evaluation and not (evaluated or self._has_enough)

    def publish(self, boundary: Boundary) -> None:
        if (note := self._note) is None:
            return
        text = json.dumps(self.state())
        self._note = note._replace(revision=note.revision + 1, is_durable=False)
        self._adopted = note.term, text.encode()
        cast(Any, boundary).write_note(note.term, note.revision + 1, self._has_enough, text)

    @property
    def _is_writer(self) -> bool:
        writer = self._note.writer if self._note else min(self._live, default=self._seat)
        return writer == self._seat

    @property
    def _has_enough(self) -> bool:
        return self.evaluator is not None and self.evaluator.has_enough

    def _due(self, now: Position, may_pause: bool) -> Duty:
        evaluator, versions = self.evaluator, self.versions
        saves = is_uploaded = False
        # The last weights are the run's result. If it is made longer, they are saved then.
        if now.progress < 1:
            self._owes_evaluation |= bool(evaluator) and self._evaluations.is_due(self._done, now)
            if versions is not None and versions.interval.is_due(self._done, now):
                saves, is_uploaded = True, not versions.stays_here(now)
            else:
                self._done = now
        if evaluator is None:
            return Duty(saves=saves, uploads=is_uploaded)
        may_begin = saves or self._is_exact or (may_pause and not evaluator.is_worker_busy)
        evaluates = self._owes_evaluation and may_begin
        is_scored = saves or evaluates
        collects = evaluator.is_worker_busy if is_scored else may_pause and evaluator.is_worker_done
        uploads = is_uploaded or (is_scored and self._evaluations_decide)
        return Duty(collects, evaluates, saves, uploads)
