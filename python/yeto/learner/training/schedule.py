# SPDX-License-Identifier: Apache-2.0
"""The learning rate as a curve over the whole run's progress, the same on all islands.

Progress goes from 0 to 1 and is measured in what ends the run: the tokens of all islands, the
syncer's rounds, or this island's own steps, whichever is nearest to its end. So an island that
joins late takes the rate that the others have, and no step count has to be known.
"""

from dataclasses import asdict, dataclass, replace
from typing import Any

from yeto._core import rate_share
from yeto.learner.options import Options
from yeto.migrate.kept import extra_tokens


@dataclass(frozen=True)
class Curve:
    """Shares of the peak rate over progress; `warmup` and `decay` are shares of the run."""

    kind: str
    warmup: float
    least: float
    decay: float

    @staticmethod
    def of(options: Options) -> "Curve":
        warmup = 0.0 if options.warmup_steps else options.warmup
        return Curve(options.schedule, warmup, options.min_lr_ratio, options.decay_share)

    def share(self, progress: float) -> float:
        return rate_share(self, progress)


@dataclass(frozen=True)
class Budget:
    """What ends the run; None where that is no limit. `tokens` counts all islands, `rounds` are
    the syncer's."""

    tokens: int | None = None
    local_steps: int | None = None
    rounds: int | None = None

    @property
    def known(self) -> bool:
        return not (self.tokens is None and self.rounds is None and self.local_steps is None)


class Schedule:
    """Rates for one island. Tell it what was trained and heard; it never goes back."""

    def __init__(self, options: Options, budget: Budget) -> None:
        self._warmup_steps: int = options.warmup_steps or 0
        self._curve = Curve.of(options)
        # The share of the run that --warmup-steps took, after which the decay begins. It is
        # measured from the island's first step, so that a late island gets the others' curve.
        self._first_progress = 0.0
        self._warmup_share = 0.0
        self._peak = options.inner_lr
        self._budget = budget
        self._extra_tokens = 0 if options.tokens else extra_tokens(options.upgraded)
        self._heard_tokens = 0  # of the run, as last heard
        self._own_tokens = 0  # of this island since then
        self._rounds = 0
        self._steps = 0
        self._fresh_steps = 0  # since the moments began
        self._progress = 0.0

    def join(self, run_tokens: int, rounds: int, total_rounds: int) -> None:
        """What the syncer said when this island came; 0 rounds in all: they are no limit."""
        if (total_rounds or None) != self._budget.rounds:
            self._budget = replace(self._budget, rounds=total_rounds or None)
            self._progress = 0.0  # of a run that was made longer it is measured anew
        self.heard(run_tokens, rounds)

    def rate(self, tokens: int) -> float:
        """The rate of the next step, which has this many tokens: that of the step's middle, so
        neither the first nor the last step of a run is for nothing."""
        ramp = min(1.0, (self._fresh_steps + 1) / (self._warmup_steps or 1))
        curve, progress = self._curve, self._at(tokens / 2, 0.5)
        if progress == 0 and self._budget.rounds:
            # The warmup would keep the rate at 0 for all steps before the first merge.
            progress = min(curve.warmup, 0.5 / self._budget.rounds)
        if self._warmup_steps:
            if self._fresh_steps == 0:
                self._first_progress = self._progress
            if self._fresh_steps < self._warmup_steps:
                self._warmup_share = max(0.0, progress - self._first_progress)
            curve = replace(curve, warmup=min(progress, self._warmup_share))
        return self._peak * (curve.share(progress) if self._budget.known else 1.0) * ramp

    def trained(self, tokens: int) -> None:
        self._own_tokens += tokens
        self._steps += 1
        self._fresh_steps += 1
        self._progress = self._at(0, 0)

    def heard(self, run_tokens: int, rounds: int) -> None:
        """What the syncer said; without one, the island's own tokens."""
        if run_tokens > self._heard_tokens:
            self._heard_tokens, self._own_tokens = run_tokens, 0
        self._rounds = max(self._rounds, rounds)
        self._progress = self._at(0, 0)

    @property
    def progress(self) -> float:
        return self._progress

    @property
    def has_end(self) -> bool:
        """Whether a limit is known that `progress` is measured against."""
        return self._budget.known

    def state(self) -> dict[str, Any]:
        return {
            "budget": asdict(self._budget),
            "progress": self._progress,
            "heard_tokens": self._heard_tokens,
            "own_tokens": self._own_tokens,
            "rounds": self._rounds,
            "steps": self._steps,
            "fresh_steps": self._fresh_steps,
            "first_progress": self._first_progress,
            "warmup_share": self._warmup_share,
        }

    def restore(self, state: dict[str, Any]) -> None:
        """With another budget than before progress is measured anew: a run that is made longer
        goes on somewhere in its middle."""
        self._heard_tokens = int(state["heard_tokens"])
        self._own_tokens = int(state["own_tokens"])
        self._rounds = int(state["rounds"])
        self._steps = int(state["steps"])
        self._fresh_steps = int(state["fresh_steps"])
        self._first_progress = float(state.get("first_progress", 0))
        self._warmup_share = float(state.get("warmup_share", 0))
        before = Budget(**state["budget"])
        self._budget = replace(self._budget, rounds=before.rounds)  # until the syncer tells them
        same = before == self._budget
        self._progress = float(state["progress"]) if same else self._at(0, 0)

    def _at(self, more_tokens: float, more_steps: float) -> float:
        budget, shares = self._budget, [self._progress]
        if budget.tokens is not None:
            done = self._heard_tokens + self._own_tokens + self._extra_tokens + more_tokens
            shares.append(done / budget.tokens)
        if budget.rounds is not None:
            shares.append(self._rounds / budget.rounds)
        if budget.local_steps is not None:
            shares.append((self._steps + more_steps) / budget.local_steps)
        return min(1.0, max(shares))
