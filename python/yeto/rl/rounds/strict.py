# SPDX-License-Identifier: Apache-2.0
"""--rl-sync-mode strict: the syncer, with a fixed roster and one fragment, serves as an all-reduce.

A round has one exchange of gradients before each optimizer step, and then one of weights. That last
one gives all islands the same bits whatever their hardware, and keeps the policy in the syncer's
checkpoint. The exchanges are numbered through the run, and the number is averaged with the values.
So an island that returns learns where the others are.
"""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from yeto._reports import ReadyReport
from yeto.learner.exchange.boundary import SavedSession, connect
from yeto.learner.options import Options
from yeto.learner.parameters import Parameters, Slice
from yeto.learner.process.process import Process
from yeto.learner.ranks import Ranks
from yeto.rl.rounds.sync import OTHER_ISLANDS, Sync
from yeto.rl.trainers import PolicyTrainer

_PREFIX = "yeto.rl/"  # `yeto export` leaves these tensors out.
_STATE = _EXCHANGES, _DENOMINATOR, _HAS_GRADIENT, _HAS_VARIANCE, _NOT_FINITE = range(5)
_NOISE = 1e-4  # Of a mean over the islands.
_QUIET_SECONDS = 1.0  # A shorter wait is not shown in the status.


class _Exchanged(Parameters):
    """Host arrays. Unless the ranks hold slices only rank 0 uses them, and only there do they take
    memory."""

    def __init__(self, trained: Parameters, rank: int) -> None:
        self.weights = [np.zeros(tuple(one.shape), np.float32) for one in trained.tensors]
        self.gradients = [np.zeros(one.shape, np.float32) for one in self.weights]
        self.state = np.zeros(len(_STATE) if rank == 0 else 0, np.float32)
        self.tensors = [*self.weights, *self.gradients, self.state]
        gradient_names = (f"{_PREFIX}gradient/{name}" for name in trained.names)
        self.names = [*trained.names, *gradient_names, f"{_PREFIX}state"]
        own = Slice((len(_STATE),), len(_STATE) - len(self.state), len(self.state))
        self.slices = [*trained.slices, *trained.slices, own] if trained.slices else []
        self.device = trained.device

    def broadcast(self, indices: Sequence[int], ranks: Ranks) -> None:
        pass


class StrictSync(Sync):
    several = True

    def __init__(self, options: Options, trainer: PolicyTrainer, process: Process) -> None:
        super().__init__(options, trainer, process)
        self.has_variance = False  # On any island, in the last exchange of gradients.
        self._trained = trained = trainer.parameters()
        self._values = _Exchanged(trained, self._ranks.rank)
        self._holds = self._ranks.rank == 0 or bool(trained.slices)
        self._per_round = options.rl_mini_batches * options.rl_update_epochs + 1
        self._done = 0  # Exchanges.
        self._state = [0.0] * len(_STATE)  # The islands' mean in the last exchange.
        # It keeps the sums small, which the syncer would otherwise take for outliers.
        samples = options.rollout_batch_size * options.n_samples_per_prompt
        self._scale = 2.0 ** -(samples * options.rollout_max_response_len).bit_length()

    def connect(self, terms: dict[str, str], saved: SavedSession, rounds: int) -> None:
        self._offer_weights()
        self._values.state[:1] = rounds * self._per_round
        options = replace(self._options, fragments=1, fragment_pattern="mixed")
        self.boundary = connect(options, self._values, terms, self._ranks, SavedSession())

    def wait_ready(self) -> ReadyReport:
        ready = super().wait_ready()
        self._read_state()
        return ready

    def idle(self, starved: bool = False) -> None:
        self.set_phase("wait")

    def average_gradients(
        self, version: int, step: int, denominator: float, has_gradient: bool, has_variance: bool
    ) -> bool:
        """Call it between the backward pass and optimizer step number `step` of a round. It says
        whether to take that step, with `denominator or 1`. The trainer then has the gradient of the
        islands' joint batch, or else its own one, which is not finite."""
        values, finite = self._values, True

        def offer() -> list[float]:
            nonlocal finite
            self._trainer.read_gradients(values.gradients, self._scale)
            own = values.gradients if self._holds else []
            finite = all(self._ranks.gather(all(np.isfinite(one).all() for one in own)))
            if not finite:
                self._clear_gradients()
            return [denominator * self._scale, has_gradient, has_variance, not finite]

        number, begun = version * self._per_round + step, time.monotonic()
        is_newest = self._exchange(number, offer, 0) and self._done == number + 1
        self.gradient_wait_s += time.monotonic() - begun
        self.set_phase("train")
        state = self._state
        self.has_variance = state[_HAS_VARIANCE] > _NOISE if is_newest else has_variance
        if not is_newest or state[_NOT_FINITE] > _NOISE:
            return not finite
        if not self.has_variance or state[_HAS_GRADIENT] < _NOISE:
            return False
        self._trainer.write_gradients(values.gradients, (denominator or 1) / state[_DENOMINATOR])
        return True

    def after_round(self, rounds: int, tokens: int) -> None:
        def offer() -> list[float]:
            self._offer_weights()
            self._clear_gradients()  # Deltas from zero lose no precision.
            return [0.0] * (len(_STATE) - 1)

        if self._exchange(rounds * self._per_round - 1, offer, tokens):
            self._adopt()

    def _exchange(self, number: int, offer: Callable[[], list[float]], tokens: int) -> bool:
        """Takes part in that exchange, unless it is over. False if the run ends before it."""
        while self._done <= number:
            state = [number + 1, *offer()]
            self._values.state[:] = state[: len(self._values.state)]
            report, begun, tokens = self._step(tokens), time.monotonic(), 0
            self.set_phase("wait")
            with self._interruptible():
                while not report.applied:
                    if report.draining and not report.staleness_max:
                        return False
                    if time.monotonic() - begun > _QUIET_SECONDS:
                        self.on_wait(OTHER_ISLANDS)
                    report = self.boundary.poll(wait=True)
            self._read_state()
        return True

    def _read_state(self) -> None:
        self._state = self._ranks.share(self._values.state.tolist())
        # Islands that resumed at different exchanges all move towards the furthest.
        self._done = math.ceil(self._state[_EXCHANGES] - _NOISE)
        self.merged_rounds = self._done // self._per_round

    def _offer_weights(self) -> None:
        if self._holds:
            self._trained.copy_to(self._values.weights)

    def _clear_gradients(self) -> None:
        for one in self._values.gradients if self._holds else ():
            one.fill(0)

    def _adopt(self) -> None:
        if self._holds:
            self._trained.assign(self._values.weights)
        if self._ranks.size > 1 and not self._trained.slices:
            self._trained.broadcast(range(len(self._trained.names)), self._ranks)
        super()._adopt()
