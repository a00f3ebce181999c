# SPDX-License-Identifier: Apache-2.0
"""Scores of the held-out rows while a run trains: what they are of, when they are due, and when the
run should end because they get no better.

With a syncer the run's own values are judged, those of the last broadcasts, since they are what
will be exported; one island does it, the lowest that lives.
"""

import json
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import torch

from yeto.learner.eval_worker import worker_for
from yeto.learner.exchange import Boundary
from yeto.learner.options import Options
from yeto.tasks.causal_lm.model import Adapted

# In one event: more of the longest file names would not fit into a metric of the tape.
SOURCES_NAMED = 20
# For the worker's last score; well below the time that the syncer gives an island to finish.
LAST_WAIT_S = 120
HINT = (
    "the run's held-out loss rises while this island's training loss falls: the merges may step "
    "too far; try a smaller --outer-lr, --outer sgd, or fewer --sync-interval-steps"
)


@dataclass(frozen=True)
class Score:
    """Mean loss by weight over the held-out rows, together and of each source."""

    loss: float
    targets: int
    sources: dict[str, tuple[float, int]] = field(default_factory=dict)
    run_tokens: int | None = None  # trained into the values that it is of

    def facts(self) -> dict[str, Any]:
        """For an event. Sources are named where there are several, those with most targets."""
        named = sorted(self.sources.items(), key=lambda item: -item[1][1])[:SOURCES_NAMED]
        told = {name: {"loss": loss, "targets": targets} for name, (loss, targets) in named}
        return {
            "loss": self.loss, "targets": self.targets, "sources": told if len(told) > 1 else None
        }  # fmt: skip


@dataclass
class _History:
    """What decides about the next score and the end; kept in snapshots."""

    judged: int = 0  # the share of the run, counted in --eval-every
    best: float | None = None  # the last that was better by min-delta
    lowest: float | None = None
    worse_in_a_row: int = 0
    last: float | None = None
    last_training: float | None = None


@dataclass(frozen=True)
class _Moment:
    """What a score is of. `values` are on the host; None: those in the tensors."""

    values: list[torch.Tensor] | None
    versions: list[int]  # none without a syncer
    training_loss: float
    run_tokens: int


class Judge:
    """For rank 0. `score` computes the held-out loss of the values in the tensors, `keep_best`
    saves them."""

    def __init__(
        self,
        options: Options,
        adapted: Adapted,
        score: Callable[[], Score],
        keep_best: Callable[[Score], None],
    ) -> None:
        self._options = options
        self._adapted = adapted
        self._score = score
        self._keep_best = keep_best
        self._history = _History()
        self._worker = worker_for(options, adapted.device) if options.eval_worker else None
        self._asked: tuple[_Moment, Future[Score | None]] | None = None

    def await_worker(self, give_up: Callable[[], bool]) -> bool:
        """Waits for a score that is under way; whether there is one now for `judge` to tell."""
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
        """A score under way is due again for whoever goes on from here."""
        return asdict(self._history) | {"judged": self._history.judged - bool(self._asked)}

    def restore(self, state: dict[str, Any]) -> None:
        self._history = _History(**state)

    def due(self, progress: float, live: list[int], seat: int) -> bool:
        """Whether a score is due. Progress is the whole run's, so an island that takes over goes on
        in the same pace; of a run that was made longer it is less than before."""
        if self._asked is not None:
            return self._asked[1].done()
        every = self._options.eval_every
        if not every or progress >= 1:
            return False
        share = int(progress / every + 1e-9)
        before, self._history.judged = self._history.judged, share
        return share > before and seat == min(live, default=seat)

    def judge(
        self, boundary: Boundary, training_loss: float, run_tokens: int = 0
    ) -> dict[str, Any]:
        """Scores the run's values. The event for metrics and tape; `enough` says that the run
        should end. With a worker, one call hands the values over and gives an empty event, and the
        next waits for their score."""
        if self._asked is not None:
            (moment, answer), self._asked = self._asked, None
            if answer.result() is None:
                sys.stderr.write("warning: the --eval-worker has ended; the island evaluates\n")
                self.close()
            return self._verdict(moment, answer.result())
        fresh = [torch.empty(t.shape, dtype=torch.float32) for t in self._adapted.tensors]
        versions = boundary.public_values([tensor.numpy() for tensor in fresh])
        if self._worker is None:
            return self._verdict(
                _Moment(fresh if versions else None, versions, training_loss, run_tokens)
            )
        if not versions:
            _copy(self._adapted.tensors, fresh)
        self._asked = _Moment(fresh, versions, training_loss, run_tokens), self._worker.score(fresh)
        return {}

    def _verdict(self, moment: _Moment, score: Score | None = None) -> dict[str, Any]:
        with _holding(self._adapted, moment.values):
            score = score or self._score()
            self.consider(replace(score, run_tokens=moment.run_tokens))
        history, versions, training_loss = self._history, moment.versions, moment.training_loss
        event: dict[str, Any] = {
            "event": "eval", "when": "during", **score.facts(),
            "versions": versions or None, "tokens_global": moment.run_tokens,
        }  # fmt: skip
        if history.best is None or score.loss < history.best - self._min_delta:
            history.best, history.worse_in_a_row = score.loss, 0
        else:
            history.worse_in_a_row += 1
        if versions and history.last is not None and history.last_training is not None:
            rises = score.loss > history.last + self._min_delta
            if rises and training_loss < history.last_training:
                event["hint"] = HINT
        history.last, history.last_training = score.loss, training_loss
        patience = self._options.early_stop
        event["enough"] = patience is not None and history.worse_in_a_row >= patience.patience
        return event

    def consider(self, score: Score) -> None:
        """Keeps the values in the tensors, which have this score, if none had a lower one."""
        lowest = self._history.lowest
        if self._options.eval_every and (lowest is None or score.loss < lowest):
            self._history.lowest = score.loss
            self._keep_best(score)

    @property
    def _min_delta(self) -> float:
        return self._options.early_stop.min_delta if self._options.early_stop else 0.0


@contextmanager
def _holding(adapted: Adapted, values: list[torch.Tensor] | None) -> Iterator[None]:
    """Puts the values into the tensors for a while."""
    if values is None:
        yield
        return
    own = [tensor.detach().clone() for tensor in adapted.tensors]
    _copy(values, adapted.tensors)
    try:
        yield
    finally:
        _copy(own, adapted.tensors)


def _copy(sources: Sequence[torch.Tensor], targets: Sequence[torch.Tensor]) -> None:
    with torch.no_grad():
        for source, target in zip(sources, targets, strict=True):
            target.copy_(source)


def ask_to_finish(run_dir: Path, reason: str) -> None:
    """Asks the run's controller for what `yeto stop-run` asks for: last merge and delivery."""
    request = {
        "schema": "yeto.stop/1", "mode": "finish", "id": f"early-stop-{time.time_ns()}",
        "by": "early stop", "reason": reason,
    }  # fmt: skip
    fresh = run_dir / f"STOP.tmp-{os.getpid()}"
    fresh.write_text(json.dumps(request), encoding="utf-8")
    fresh.replace(run_dir / "STOP")
