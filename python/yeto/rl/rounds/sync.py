# SPDX-License-Identifier: Apache-2.0
"""What a trainer island does with the syncer: as the only one, or with --rl-sync-mode async.
strict.py has the other mode. All ranks call every method, unless it says otherwise."""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path

from yeto._reports import ReadyReport, StepReport
from yeto.errors import YetoError
from yeto.learner.exchange.boundary import Alone, Boundary, SavedSession, connect, exchange_of
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.process.process import Process
from yeto.rl.trainers import PolicyTrainer

OTHER_ISLANDS = "the other trainer islands"
_STARVED_SECONDS = 60.0  # After so long without a source of samples, merges no longer wait.


class Sync:
    """The only trainer. Nothing is merged before the end, and its cut is newer than the syncer."""

    several = False
    leads = True  # This island evaluates: it has the lowest seat of those that are up.
    merged_rounds = 0  # Rounds below this are in the policy already, and are not trained.
    joined_late = False  # The other islands have trained the policy already.
    gradient_wait_s = 0.0  # Spent in exchanges within updates, which is no training time.
    repeated_rounds: int | None = None  # Trained again after the syncer had got them.

    def __init__(self, options: Options, trainer: PolicyTrainer, process: Process) -> None:
        self.boundary: Boundary = Alone(options.seat or 0)
        self.on_wait: Callable[[str], None] = lambda waiting_for: None
        self._options, self._trainer = options, trainer
        self._ranks, self._stop = process.ranks, process.stop
        self._phase = ""

    def connect(self, terms: dict[str, str], saved: SavedSession, rounds: int) -> None:
        """`saved` and `rounds` are of the cut that the weights come from."""
        if self._options.syncer is not None:
            parameters = self._trainer.parameters()
            self.boundary = connect(self._options, parameters, terms, self._ranks, saved)

    def wait_ready(self) -> ReadyReport:
        """Gives the trainer the syncer's weights."""
        with self._interruptible():
            ready = self.boundary.wait_ready()
        self._adopt()
        return ready

    def saved(self) -> SavedSession:
        """What a cut keeps of the session."""
        return SavedSession()

    def set_phase(self, phase: str) -> None:
        if phase != self._phase:
            self._phase = phase
            self.boundary.set_phase(phase)

    def idle(self, starved: bool = False) -> None:
        """Between rounds; rank 0 is enough. `starved`: nobody can deliver samples."""
        self.set_phase("paused")

    def after_round(self, rounds: int, tokens: int) -> None:
        """This may change the weights."""
        report = self._step(max(1, tokens))
        if report.applied and not report.draining:
            what = "the syncer has overwritten the policy with its own weights"
            raise YetoError("E_PROTOCOL", what, hint="a restarted island resumes from its snapshot")

    def finalize(self, stopped: bool) -> int:
        """Waits for all islands, gives the trainer the final weights, and returns their step."""
        with self._interruptible():
            final = self.boundary.finalize("drain" if stopped else "limit")
        self.leads = final.lowest
        self._adopt()
        return final.global_step

    def _adopt(self) -> None:
        self._trainer.weights_changed()

    def _step(self, tokens: int) -> StepReport:
        with self._interruptible():
            report = self.boundary.step(tokens)
        self._phase = "train"
        self.leads = min(report.live) == (self._options.seat or 0)
        return report

    def _interruptible(self) -> AbstractContextManager[None]:
        return self._stop.during(lambda: self.boundary.leave("preempted"))


class AsyncSync(Sync):
    """Weights change only at the end of a round, so a release has the trainer's weights."""

    several = True
    report = StepReport()  # The newest.
    has_pushed = False  # After the last round.
    _starved_since: float | None = None

    def connect(self, terms: dict[str, str], saved: SavedSession, rounds: int) -> None:
        super().connect(terms, saved, rounds)
        self._trail = Path(self._options.out_dir) / "last-push"
        pushed = repeated = 0
        with suppress(OSError, ValueError):
            pushed, repeated = map(int, self._trail.read_text(encoding="ascii").split())
        if pushed > rounds:
            log.info(f"{pushed - rounds} rounds that the syncer already has are trained again")
        self.repeated_rounds = repeated + max(0, pushed - rounds)
        self._note_push(min(pushed, rounds))

    def wait_ready(self) -> ReadyReport:
        with self._interruptible():
            ready = self.boundary.wait_ready()
            self.report = self.boundary.poll()
        self.joined_late = min(self.report.versions) > 0
        self._adopt()
        return ready

    def saved(self) -> SavedSession:
        return exchange_of(self.boundary)

    def idle(self, starved: bool = False) -> None:
        now = time.monotonic()
        self._starved_since = (self._starved_since or now) if starved else None
        given_up = now - (self._starved_since or now) > _STARVED_SECONDS
        self.set_phase("paused" if given_up else "wait")

    def after_round(self, rounds: int, tokens: int) -> None:
        self.report = first = self._step(max(1, tokens))
        if first.applied:
            with self._interruptible():  # Only now can the next merge be answered.
                self.report = self.boundary.poll()
            self._adopt()
        self.has_pushed = bool(first.pushed or self.report.pushed)
        if self.has_pushed:
            self._note_push(rounds)

    def _note_push(self, rounds: int) -> None:
        if self._ranks.rank == 0:
            with suppress(OSError):  # It is only for the count.
                self._trail.write_text(f"{rounds} {self.repeated_rounds}\n", encoding="ascii")
