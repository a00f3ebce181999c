# SPDX-License-Identifier: Apache-2.0
"""What one island's metrics say: curves, evaluations, samples, releases and anomalies."""

import math
import re
from collections import deque
from dataclasses import dataclass, field

from yeto.report.dashboard.lines import Line, number, numbers, required, text
from yeto.report.dashboard.series import Point, Series

SPIKE_FACTOR = 10
_SPIKE_MIN_LINES = 10
_GAP_FACTOR, _GAP_MIN_S = 5, 3
_STEP_VALUES = (
    "loss",
    "grad_norm",
    "lr",
    "tok_s",
    "images_s",
    "staleness_max",
    "gpu_util",
    "gpu_mem_bytes",
)
_RL_VALUES = (
    "reward", "response_len", "response_len_max", "kl", "entropy", "buffer_groups", "policy_lag",
    "policy_lag_max", "mismatch", "clip_fraction", "truncated", "dropped", "forked",
    "release_bytes",
)  # fmt: skip
_COMPONENTS_MAX, _WORKERS_MAX = 16, 256
_SAMPLES_MAX, _RELEASES_MAX = 48, 100
_IMAGE_NAME = re.compile(r"samples/\w[\w.-]{0,200}\.jpe?g", re.ASCII)


@dataclass(frozen=True)
class Evaluation:
    ts: float
    step: float
    when: str  # before, during or after
    value: float  # The held-out loss, or the held-out reward of an RL run.
    pass_at_k: float | None = None
    k: float | None = None
    metrics: dict[str, float] = field(default_factory=dict, hash=False)


@dataclass(frozen=True)
class Sample:
    ts: float
    step: float
    when: str
    prompt: str
    text: str
    image: str  # Relative to the island's folder; empty for a language model.


@dataclass
class Release:
    ts: float
    version: float
    weights: str  # Their digest.
    bytes: float | None = None


@dataclass(frozen=True)
class Anomaly:
    """The newest one of its kind."""

    ts: float
    step: float
    count: int
    value: float = 0
    expected: float = 0


class IslandHistory:
    def __init__(self, points_max: int, sampled: bool = False) -> None:
        """With `sampled`, most lines are left out on purpose, so a distance is not a gap."""
        self.series = Series(points_max)
        self.evaluations: list[Evaluation] = []
        self._basis: object = None  # Of the loss of `best`.
        self.best: Evaluation | None = None
        self.samples: list[Sample] = []
        self.releases: deque[Release] = deque(maxlen=_RELEASES_MAX)
        self.workers: dict[str, Series] = {}  # How long each rollout worker has waited.
        self.skipped: Anomaly | None = None
        self.spike: Anomaly | None = None
        self.mismatch: Anomaly | None = None  # Only while it is above its limit.
        self.is_rl = False
        self.tokens_per_s: float | None = None
        self.finished_at: float | None = None  # Since then it only waits for the run to end.
        self.generating_since: float | None = None  # Only while a colocated engine has its turn.
        self.ts = 0.0  # Of the newest line.
        self._points_max, self._sampled = points_max, sampled
        self._step = self._tokens = self._work = self._nan_steps = 0.0
        self._steps_before = 0.0  # Those before the last restart without a snapshot.
        self._step_ts: float | None = None
        self._usual_s = self._usual_steps = 0.0
        self._log_norm, self._norms = 0.0, 0
        self._harmless_norm = 1.0
        self._resumed = self._colocated = False
        self._idle_since: float | None = None
        self._idle_s = 0.0  # In this round, the island has neither trained nor generated so long.
        self._components: set[str] = set()
        self._waiting_workers: dict[str, tuple[float, bool]] = {}

    def take(self, line: Line) -> None:
        """Raises ValueError or another built-in error if the line is not a valid metric."""
        ts = required(line.get("ts", self.ts))
        event = line.get("event")
        if event is None:
            self._take_step(line, ts)
        elif event == "resume":
            self._tokens, self._resumed = number(line.get("tokens")) or 0, True
        elif event in ("eval", "rl_eval"):
            self._take_evaluation(line, ts)
        elif event == "sample":
            self._take_sample(line, ts)
        elif event == "rl_release":
            weights, size = text(line.get("weights")), number(line.get("bytes"))
            self.releases.append(Release(ts, required(line["version"]), weights, size))
        elif event == "rl_state":
            self._take_activity(line, ts)
            self._take_workers(line, ts)
        self.ts = ts

    def _take_step(self, line: Line, ts: float) -> None:
        step = required(line["step"])
        values = numbers(line, _STEP_VALUES)
        if "metrics" in line:
            values |= self._named("metric:", line["metrics"])
        if (rl := line.get("rl")) is not None:
            self._take_round(rl, ts, step, values)
        else:
            blocked_s = (number(line.get("blocked_ms")) or 0) / 1000
            values["waited_s"] = blocked_s + (number(line.get("data_wait_s")) or 0)
        tokens = number(line.get("tokens")) or 0
        # An island that restarts without a snapshot counts from zero.
        self._work += tokens - self._tokens if tokens >= self._tokens else tokens
        if step <= self._step and not (self._resumed or self.is_rl or self._sampled):
            self._steps_before += self._step  # It has the merged weights, so nothing is repeated.
        gap = self._follows_gap(ts, step)
        since = self._step_ts
        if gap or since is None:
            since = max(ts - (number(line.get("step_s")) or 0), since or 0)
        self.series.add(Point(since, ts, self._steps_before + step, self._work, values, gap))
        self._watch_gradient(line, ts, step, values.get("grad_norm"))
        self.tokens_per_s = values.get("tok_s")
        self.finished_at = (self.finished_at or ts) if line.get("progress") == 1 else None
        self._step, self._tokens, self._step_ts, self._resumed = step, tokens, ts, False

    def _named(self, prefix: str, values: Line | None) -> dict[str, float]:
        """The numbers of an object whose keys a task or the user chose. The first names count."""
        found = {}
        for name, value in (values or {}).items():
            if len(self._components) < _COMPONENTS_MAX:
                self._components.add(name)
            if name in self._components and number(value) is not None:
                found[prefix + text(name, 60)] = value
        return found

    def _follows_gap(self, ts: float, step: float) -> bool:
        """After a restart, a pause or lost lines."""
        if self._step_ts is None:
            return False
        seconds, steps = ts - self._step_ts, step - self._step
        if self._resumed or steps <= 0:
            return True
        usual_s, usual_steps = self._usual_s, self._usual_steps
        self._usual_s += (seconds - usual_s) * (0.2 if usual_s else 1)
        self._usual_steps = steps
        if self._sampled or not usual_steps:
            return False
        # An RL round may take any time, and its line says how much of it was spent waiting.
        paused = not self.is_rl and seconds > max(_GAP_FACTOR * usual_s, _GAP_MIN_S)
        return paused or steps >= 2 * usual_steps

    def _take_round(self, rl: Line, ts: float, step: float, values: dict[str, float]) -> None:
        values |= numbers(rl, _RL_VALUES)
        values |= self._named("component:", rl.get("components"))
        values["waited_s"] = wait_s = number(rl.get("wait_s")) or 0
        if self._colocated:
            values["waited_s"] = min(wait_s, self._idle_s)
            values["generated_s"] = wait_s - values["waited_s"]
        self._idle_s = 0.0
        self.is_rl = True
        if step <= self._step:  # The rounds after the snapshot are no longer part of the policy.
            self.series.points = [point for point in self.series.points if point.step < step]
            self.evaluations = [one for one in self.evaluations if one.step < step]
            trained = (one for one in self.evaluations if one.when != "before")
            self.best = max(trained, key=lambda one: one.value, default=None)
        if self.releases and self.releases[-1].version == step and not self.releases[-1].bytes:
            self.releases[-1].bytes = values.get("release_bytes")
        gap = math.inf if rl.get("mismatch_non_finite") else values.get("mismatch")
        limit = number(rl.get("mismatch_limit"))
        if gap is not None and limit is not None:
            count = self.mismatch.count + 1 if self.mismatch else 1
            self.mismatch = Anomaly(ts, step, count, gap, limit) if gap > limit else None

    def _watch_gradient(self, line: Line, ts: float, step: float, norm: float | None) -> None:
        nan_steps = number(line.get("nan_steps")) or 0
        if nan_steps > self._nan_steps:
            before = self.skipped.count if self.skipped else 0
            self.skipped = Anomaly(ts, step, before + int(nan_steps - self._nan_steps))
        self._nan_steps = nan_steps
        if norm is None or norm <= 0:
            return
        usual = math.exp(self._log_norm)  # A running geometric mean, which one spike hardly moves.
        if self._norms < _SPIKE_MIN_LINES:
            self._harmless_norm = max(self._harmless_norm, norm)
        elif norm > max(SPIKE_FACTOR * usual, self._harmless_norm):
            self.spike = Anomaly(ts, step, self.spike.count + 1 if self.spike else 1, norm, usual)
        self._norms += 1
        self._log_norm += (math.log(norm) - self._log_norm) * max(0.1, 1 / self._norms)

    def _take_evaluation(self, line: Line, ts: float) -> None:
        is_rl = line["event"] == "rl_eval"
        step = required(line["version"]) if is_rl else self._steps_before + self._step
        self.is_rl |= is_rl
        if (value := number(line.get("reward" if is_rl else "loss"))) is None:
            return
        when = text(line.get("when"), 10) or ("during" if step else "before")
        passes = number(line.get("pass_at_k")), number(line.get("k"))
        found = Evaluation(ts, step, when, value, *passes, self._named("", line.get("metrics")))
        _append_thinning(self.evaluations, found, self._points_max)
        basis = line.get("basis")
        if isinstance(basis, dict) and basis.get("scale") and basis != self._basis:
            self._basis, self.best = basis, None  # Earlier losses were measured in another way.
        sign = -1 if is_rl else 1
        if when != "before" and (not self.best or sign * value < sign * self.best.value):
            self.best = found

    def _take_sample(self, line: Line, ts: float) -> None:
        image = line.get("image", "")
        if image != "" and not _IMAGE_NAME.fullmatch(image):
            raise ValueError("the image is not in the island's folder")
        when, prompt, answer = (text(line.get(key), 2000) for key in ("when", "prompt", "text"))
        sample = Sample(ts, required(line.get("step", self._step)), when, prompt, answer, image)
        if image:  # A restarted island makes the grid of a step again.
            self.samples = [s for s in self.samples if (s.step, s.when) != (sample.step, when)]
        _append_thinning(self.samples, sample, _SAMPLES_MAX)

    def _take_activity(self, line: Line, ts: float) -> None:
        """Only a colocated island says whether it is generating."""
        generating = line.get("generating")
        self._colocated = generating is not None
        self.generating_since = (self.generating_since or ts) if generating else None
        self._idle_s += ts - (self._idle_since or ts)
        self._idle_since = ts if line.get("waiting_for") and not generating else None

    def _take_workers(self, line: Line, ts: float) -> None:
        """A worker's state holds until the next line."""
        self.is_rl = True
        before, self._waiting_workers = self._waiting_workers, {}
        for worker in line.get("workers") or ():
            name = text(worker["name"], 60)
            if not worker.get("alive"):
                continue
            if name not in self.workers and len(self.workers) >= _WORKERS_MAX:
                continue
            since, waited = before.get(name, (ts, False))
            point = Point(since, ts, 0, 0, {"waited_s": (ts - since) * waited}, name not in before)
            self.workers.setdefault(name, Series(self._points_max)).add(point)
            self._waiting_workers[name] = ts, bool(worker.get("waiting_for"))


def _append_thinning[Item](items: list[Item], item: Item, length_max: int) -> None:
    """At the limit every other item goes, but never the first or the last."""
    items.append(item)
    if len(items) > length_max:
        del items[1:-1:2]
