# SPDX-License-Identifier: Apache-2.0
"""The NumPy backend, on which a row takes as long as $WAN_ROW_S says for each island.

An island appends the Unix time of its first pass to the file $WAN_STARTS.
"""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

from numpy_backend import NumpyTrainer

from yeto.learner.batches import Step
from yeto.learner.trainer import StepResult


class TimedTrainer(NumpyTrainer):
    _has_begun = False

    @contextmanager
    def _timed(self, batch: Step) -> Iterator[None]:
        begun = time.time()
        if not self._has_begun:
            self._has_begun = True
            with open(os.environ["WAN_STARTS"], "a") as starts:
                print(begun, file=starts)
        yield
        row_s = float(os.environ["WAN_ROW_S"].split(":")[self.options.seat or 0])
        time.sleep(max(0.0, begun + len(batch.positions) * row_s - time.time()))  # The timer.

    def step(self, batch: Step, lr: float) -> StepResult:
        with self._timed(batch):
            return super().step(batch, lr)

    def accumulate(self, batch: Step) -> StepResult:
        with self._timed(batch):
            return super().accumulate(batch)


TRAINER = TimedTrainer
