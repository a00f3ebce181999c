# SPDX-License-Identifier: Apache-2.0
"""How often a run is evaluated or saved."""

import math
from dataclasses import dataclass
from typing import Self

from yeto.learner.options import Options
from yeto.learner.versions.position import Position

_ROUNDING_ERROR = 1e-9


@dataclass(frozen=True)
class Interval:
    """Something is due at each multiple of each field that is not 0."""

    steps: float = 0
    share: float = 0  # Of the run.
    epochs: float = 0

    @classmethod
    def of_versions(cls, options: Options) -> Self:
        return cls._of_steps(options.save_steps or 0, options.save_epochs or 0)

    @classmethod
    def of_evaluations(cls, options: Options) -> Self:
        if options.eval_steps:
            return cls._of_steps(options.eval_steps)
        return cls(share=options.eval_every or 0)

    @classmethod
    def _of_steps(cls, steps: float, epochs: float = 0) -> Self:
        return cls(share=steps, epochs=epochs) if steps < 1 else cls(steps=steps, epochs=epochs)

    def describe(self, run_steps: int | None) -> str:
        """Of steps or a share. Empty if it has neither."""
        if steps := self.steps or self.share * (run_steps or 0):
            return f"{max(1, round(steps, 1)):,g} steps"
        return f"{100 * self.share:.3g} % of the run" if self.share else ""

    def is_due(self, before: Position, now: Position) -> bool:
        return self._multiples(before, now) > 0

    def times_left(self, now: Position) -> int:
        """How often it is at least due before the run's last step; 0 if the length is unknown."""
        if not (now.step and now.progress):
            return 0
        step = math.ceil(now.step / now.progress * (1 - _ROUNDING_ERROR)) - 1
        later = Position(step, now.progress * step / now.step, now.epochs * step / now.step)
        return max(0, min(step - now.step, self._multiples(now, later)))

    def _multiples(self, before: Position, now: Position) -> int:
        return max(
            _multiples_between(before.step, now.step, self.steps),
            _multiples_between(before.progress, now.progress, self.share),
            _multiples_between(before.epochs, now.epochs, self.epochs),
        )


def _multiples_between(start: float, end: float, every: float) -> int:
    if not every:
        return 0
    return int(end / every + _ROUNDING_ERROR) - int(start / every + _ROUNDING_ERROR)
