# SPDX-License-Identifier: Apache-2.0
"""Scores of the held-out rows while a run trains: what they are of, and when the run should end
because they get no better. yeto/learner/versions/agenda.py says when they are due.

With a syncer the run's own values are evaluated, those of the last broadcasts, since they are what
will be exported; one island does it, the lowest that lives.
"""

import json
import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from yeto.learner.evaluation.eval_worker import worker_for
from yeto.learner.evaluation.row_scores import LOSS
from yeto.learner.evaluation.selection import Standing, stored_best
from yeto.learner.exchange.boundary import Boundary
from yeto.learner.exchange.mode import ExchangeMode
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.parameters import Parameters
from yeto.learner.process.full_disk import waiting_for_space
from yeto.learner.ranks import Ranks
from yeto.learner.trainer import Score
from yeto.learner.versions.weights import holding

# For the worker's last score; well below the time that the syncer gives an island to finish.
LAST_WAIT_S = 120
HINT = (
    "the held-out loss is rising while this island's training loss falls; the model may be "
    "overfitting, or the outer step is too large if you have set --outer or --outer-lr"
)


@dataclass
class _History:
    """What decides about the end; kept in the run's checkpoint."""

    best: float | None = None  # the last that was better by min-delta
    worse_in_a_row: int = 0
    last: float | None = None
    last_training: float | None = None
    merges: int | None = None  # With weight exchange, at the last scheduled evaluation.
    best_by_metric: Sequence[Any] | None = None  # The rest of its `Standing`.

    @property
    def standing(self) -> Standing | None:
        return None if self.best is None else Standing(self.best, *(self.best_by_metric or ()))

    def add(self, standing: Standing, min_delta: float) -> None:
        if standing.beats(self.standing, min_delta):
            self.best, self.worse_in_a_row = standing.loss, 0
            self.best_by_metric = standing.metric, standing.value, standing.rows, standing.scale
        else:
            self.worse_in_a_row += 1


@dataclass(frozen=True)
class _Moment:
    """What a score is of. `values` are on the host; None: those in the tensors."""

    values: list[np.ndarray] | None
    versions: list[int]  # none without a syncer
    training_loss: float
    run_tokens: int
    step: int | None
    is_scheduled: bool = True  # Otherwise it is only for a saved version, and uses no patience.
    save: Callable[[Score], None] | None = None  # Called while the tensors hold the values.


class Evaluator:
    """For rank 0. `score` computes the held-out loss of the values in the tensors, `keep_best`
    saves them and returns whether that has worked."""

    def __init__(
        self,
        options: Options,
        adapted: Parameters,
        score: Callable[[], Score],
        keep_best: Callable[[Score], bool],
        ranks: Ranks | None = None,
    ) -> None:
        self._options = options
        self._parameters = adapted
        self._score = score
        self._keep_best = keep_best
        self._history = _History()
        # What is stored decides, since any history may be older. Outside a run, the folder may
        # have the best version of another training.
        self._stored: Standing | None = (ranks or Ranks()).share(stored_best(options))
        self._best = self._stored if options.run_dir is not None else None
        self._worker = worker_for(options, adapted.device) if options.eval_worker else None
        self._asked: tuple[_Moment, Future[Score | None]] | None = None
        self.has_passed_best = False  # The newest score is not the best.

    def set_reference(self, adapter: list[np.ndarray]) -> None:
        """As `Trainer.set_reference`, for the worker."""
        if self._worker is not None:
            self._worker.reference = adapter

    def await_worker(self, give_up: Callable[[], bool]) -> bool:
        """Waits for a score that is under way; whether `collect` has one to report now."""
        deadline = time.monotonic() + LAST_WAIT_S
        while self._asked is not None and not give_up() and time.monotonic() < deadline:
            if wait([self._asked[1]], timeout=0.1).done:
                return True
        return False

    def close(self) -> None:
        """Ends the worker; further scores are computed here."""
        if self._worker is not None:
            self._worker.close()
            self._worker = None

    def state(self) -> dict[str, Any]:
        return asdict(self._history)

    def restore(self, state: dict[str, Any]) -> None:
        self._history = _History(**{key: state[key] for key in state.keys() - {"lowest", "judged"}})
        if (best := self._history.standing) and best.metric != (self._options.best_metric or LOSS):
            self._history.worse_in_a_row = 0
        if state and self._best is None:
            self._best = self._stored

    @property
    def has_enough(self) -> bool:
        """Whether --early-stop ends the run."""
        rule = self._options.early_stop
        return rule is not None and self._history.worse_in_a_row >= rule.patience

    @property
    def is_worker_busy(self) -> bool:
        """Whether the worker has values whose score is not collected yet."""
        return self._asked is not None

    @property
    def is_worker_done(self) -> bool:
        return self._asked is not None and self._asked[1].done()

    def collect(self) -> dict[str, Any]:
        """Waits for the worker's score, and returns its event."""
        assert self._asked is not None
        moment, answer = self._asked
        if answer.result() is None:
            log.warning("the --eval-worker has exited; evaluating in the training process")
            self.close()
        event = self._verdict(moment, answer.result())
        self._asked = None
        return event

    def evaluate(
        self,
        boundary: Boundary,
        training_loss: float,
        run_tokens: int,
        own_steps: int,
        save: Callable[[Score], None] | None = None,
        is_scheduled: bool = True,
    ) -> dict[str, Any]:
        """Scores the run's values, and returns the event for metrics and tape. `save` saves them
        as a version, so the worker is not used then. Otherwise a worker only takes the values, and
        the event is empty; see `collect`."""
        fresh = [np.empty(t.shape, np.float32) for t in self._parameters.tensors]
        is_alone = self._options.exchange_mode is ExchangeMode.NONE
        versions = [] if is_alone else boundary.public_values(fresh)
        step = sum(versions) if versions else own_steps
        if is_scheduled and versions and not self._options.exchanges_gradients:
            # Without a merge since the last evaluation, the weights cannot have improved.
            is_scheduled, self._history.merges = step != self._history.merges, step
        if not (is_scheduled or save):
            return {}
        moment = _Moment(fresh, versions, training_loss, run_tokens, step, is_scheduled, save)
        if self._worker is None or save is not None:
            return self._verdict(moment if versions else replace(moment, values=None))
        if not versions:
            self._parameters.copy_to(fresh)
        self._asked = moment, self._worker.score(fresh)
        return {}

    def _verdict(self, moment: _Moment, score: Score | None = None) -> dict[str, Any]:
        with holding(self._parameters, moment.values):
            score = score or self._score()
            score = replace(score, run_tokens=moment.run_tokens, step=moment.step)
            if moment.save is not None:
                moment.save(score)
            self.consider(score)
        history, versions, training_loss = self._history, moment.versions, moment.training_loss
        event: dict[str, Any] = {
            "event": "eval", "when": "during", **score.facts(),
            "versions": versions or None, "tokens_global": moment.run_tokens,
            "at_step": moment.step,
        }  # fmt: skip
        if not moment.is_scheduled:
            return event
        history.add(_standing(score), self._min_delta)
        has_outer_step = versions and not self._options.exchanges_gradients
        if has_outer_step and history.last is not None and history.last_training is not None:
            rises = score.loss > history.last + self._min_delta
            if rises and training_loss < history.last_training:
                event["hint"] = HINT
        history.last, history.last_training = score.loss, training_loss
        return event

    def consider(self, score: Score) -> None:
        """Keeps the values in the tensors, which have this score, if no stored ones are better."""
        self.has_passed_best = not _standing(score).beats(self._best)
        evaluates = self._options.eval_steps or self._options.eval_every
        if evaluates and not self.has_passed_best and self._keep_best(score):
            self._best = _standing(score)

    @property
    def _min_delta(self) -> float:
        return self._options.early_stop.min_delta if self._options.early_stop else 0.0


def _standing(score: Score) -> Standing:
    return Standing.of(score.loss, score.metric, score.rows)


def ask_to_finish(run_dir: Path, reason: str) -> None:
    """Asks the run's controller for what `yeto stop-run` asks for: last merge and delivery."""
    request = {
        "schema": "yeto.stop/1", "mode": "finish", "id": f"early-stop-{time.time_ns()}",
        "by": "early stop", "reason": reason,
    }  # fmt: skip
    fresh = run_dir / f"STOP.tmp-{os.getpid()}"
    waiting_for_space(lambda: fresh.write_text(json.dumps(request), encoding="utf-8"))
    fresh.replace(run_dir / "STOP")
