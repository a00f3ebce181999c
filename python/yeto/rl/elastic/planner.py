# SPDX-License-Identifier: Apache-2.0
"""When to move devices, and how many. It has no clock and no I/O, so the benchmark runs it too.

A round takes the trainer T seconds of training and P of publishing, and the engines G seconds of
work. T and G are taken to be inversely proportional to their side's devices. The sides work at the
same time, so a round takes max(T + P, G), or T + P + G at a policy age of 0, plus a rest that no
split changes. If the engines are the slower side, that rest is the wait for their longest
responses, during which the trainer can work: max(T + P, G + rest). Where a split has been measured
under the same load, the measurement counts instead.
"""

from collections.abc import Sequence
from dataclasses import astuple, dataclass

_GAIN_MIN = 0.1  # Of a round's time. Less than this may be noise.
_SIMILAR = 1.25  # Two measurements within this factor are of the same load.
_WINDOW_ROUNDS_MIN = 4
_LONG_ROUND = 5  # In costs of a move. With such rounds, a late move loses more than a wrong one.


@dataclass(frozen=True)
class Totals:
    """Counters that only rise. Only their differences mean anything."""

    seconds: float
    rounds: int
    tokens: float
    train_s: float
    release_s: float
    engine_s: float  # The integral of `engine_load`.


@dataclass(frozen=True)
class Decision:
    ranks: int  # Of the trainer from now on.
    round_s: float
    trainer_waits: float  # Shares of the time.
    engines_wait: float
    gain_s: float  # What the best other split would save in the remaining rounds; may be negative.
    cost_s: float


def engine_load(running: int, capacity: int, per_round: int) -> float:
    """Engines that finish a few long responses are mostly waiting. So they count as fully busy only
    with as many groups as a round has, or as they can take."""
    return min(1.0, running / min(capacity, per_round))


class Planner:
    """A split is the trainer's number of ranks; the other devices run engines."""

    def __init__(self, devices: int, policy_age: int) -> None:
        self.cost_s = 0.0  # Of a move. The caller measures it.
        self._devices = devices
        self._age = policy_age
        self._measured: dict[int, Totals] = {}  # A mean round, by split.
        self.cool_down()

    def cool_down(self) -> None:
        """Starts to measure anew, after the rounds that were generated or delayed until now."""
        self._skip = self._age + 1
        self._start: Totals | None = None
        self._rounds: int | None = None
        self._cool_since = 0.0
        self._window_s = float("inf")

    def observe(
        self, now: Totals, ranks: int, splits: Sequence[int], rounds_left: int
    ) -> Decision | None:
        """Call this after each round and during long waits. It decides once per window, which lasts
        at least as long as a move. None: the window is still open."""
        finished = self._rounds is not None and now.rounds > self._rounds
        long_round = _LONG_ROUND * self.cost_s
        if self._rounds is None:
            self._cool_since = now.seconds
        self._rounds = now.rounds
        if self._start is None:
            self._skip -= finished
            if finished and now.seconds - self._cool_since > long_round * (self._age + 1):
                self._skip = 0
            self._start = None if self._skip else now
            return None
        seconds, rounds = now.seconds - self._start.seconds, now.rounds - self._start.rounds
        needed = max(_WINDOW_ROUNDS_MIN, 2 * (self._age + 1))
        complete = finished and rounds >= (needed // 2 if seconds > long_round * needed else needed)
        # After a sharp slowdown, waiting for the window's rounds could take hours.
        if seconds < self.cost_s or not (complete or seconds > 2 * self._window_s):
            return None
        count = rounds if finished else rounds + 1
        pairs = zip(astuple(now), astuple(self._start), strict=True)
        mean = Totals(*((end - begin) / count for end, begin in pairs))
        self._forget_other_loads(ranks, mean)
        decision = self._decide(mean, ranks, splits, rounds_left)
        if complete:
            self._measured.setdefault(ranks, mean)
            self._start, self._window_s = now, seconds
        return decision if complete or decision.ranks != ranks else None

    def _forget_other_loads(self, ranks: int, mean: Totals) -> None:
        same = {k: one for k, one in self._measured.items() if _similar(one.tokens, mean.tokens)}
        changed = ranks in self._measured and not (
            ranks in same and _similar(same[ranks].seconds, mean.seconds)
        )
        self._measured = {} if changed else same

    def _decide(self, mean: Totals, ranks: int, splits: Sequence[int], left: int) -> Decision:
        # The model is not trusted far, so a side gives up at most half of its devices at once.
        fewest = min(ranks / 2, max((one for one in splits if one < ranks), default=ranks))
        near = [one for one in splits if fewest <= one <= (self._devices + ranks) / 2]
        saving, best = max(
            ((mean.seconds - self._predict(mean, ranks, one), one) for one in near if one != ranks),
            default=(0.0, ranks),
        )
        pays = saving > _GAIN_MIN * mean.seconds and saving * left > self.cost_s
        return Decision(
            best if pays else ranks,
            mean.seconds,
            max(0.0, 1 - (mean.train_s + mean.release_s) / mean.seconds),
            max(0.0, 1 - mean.engine_s / mean.seconds),
            saving * left,
            self.cost_s,
        )

    def _predict(self, mean: Totals, ranks: int, other: int) -> float:
        """The seconds of a round with `other` ranks."""
        trainer = mean.train_s * ranks / other + mean.release_s
        engines = mean.engine_s * (self._devices - ranks) / (self._devices - other)
        trainer_now = mean.train_s + mean.release_s
        if not self._age:
            modelled = mean.seconds - trainer_now - mean.engine_s + trainer + engines
        elif mean.engine_s > trainer_now:
            modelled = max(trainer, mean.seconds - mean.engine_s + engines)
        else:
            modelled = mean.seconds - trainer_now + max(trainer, engines)
        if (known := self._measured.get(other)) is None:
            return modelled
        # A measurement is noisy, so it needs a margin to promise more than the model does.
        measured = known.seconds * mean.tokens / known.tokens
        return min(max(modelled, measured), measured * (1 + _GAIN_MIN))


def _similar(first: float, second: float) -> bool:
    return 0 < max(first, second) <= _SIMILAR * min(first, second)
