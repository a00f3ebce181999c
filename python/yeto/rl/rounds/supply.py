# SPDX-License-Identifier: Apache-2.0
"""The trainer's side of the store, on rank 0: releases go out, groups and evaluations come in."""

import secrets
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from yeto.errors import YetoError
from yeto.learner.evaluation.row_scores import scores_to_json
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.rl.algorithms import AlgorithmSpec
from yeto.rl.ports import Probe, Store
from yeto.rl.releases import Publisher
from yeto.rl.releases.handover import Handover
from yeto.rl.rollouts.worker import DAMAGED_RELEASE
from yeto.rl.teacher.teacher import TEACHER_KL
from yeto.rl.transport.buffer import BufferReader, BufferSettings, BufferStatus
from yeto.rl.transport.evaluation import Evaluations, Request, Result

_SAMPLES, _EVALUATION = "samples", "the held-out evaluation"
_STATE_SECONDS = 2.0  # The shortest time between two rl_state events of one round.
_REPUBLISH_SECONDS = 10.0
_PREFETCH_SECONDS = 0.5
_VERSIONS_HELD = 8  # A slow worker keeps no more releases from being deleted.


def buffer_settings(options: Options, spec: AlgorithmSpec, rounds: int) -> BufferSettings:
    return BufferSettings(
        groups_per_round=options.rollout_batch_size,
        max_policy_age=options.rl_max_policy_age,
        retry_stale=options.rl_stale_groups == "retry",
        replace_without_variance=spec.replace_without_variance,
        min_rewarded_episodes=spec.min_rewarded_episodes,
        rounds=rounds,
        seat=options.seat or 0,
        seats=options.seats,
        keep_segments=options.rl_keep_samples,
        episodes_per_group=options.n_samples_per_prompt,
        filter_metric=options.rl_filter_metric or "",
    )


class Supply:
    def __init__(
        self,
        store: Store,
        buffer: BufferReader,
        new_publisher: Callable[[], Publisher],
        emit: Callable[[dict[str, Any]], None],
        handover: Handover | None = None,
    ) -> None:
        """`handover` is that of a colocated engine, which does not read releases."""
        self.buffer = buffer
        self.poll_seconds = store.poll_seconds
        self.release_bytes: int | None = None
        self.final_result: Result | None = None
        self.split: Mapping[str, Any] | None = None  # Of the devices, with --rl-elastic.
        self.repeated_rounds: int | None = None  # For the status.
        self.course: Mapping[str, Any] = {}  # What the status judges the run by.
        self.on_score: Callable[[Result], None] = lambda result: None  # Of those during the run.
        self._new_publisher = new_publisher
        self._publisher: Publisher | None = None
        self._handover = handover
        self._upload: threading.Thread | None = None
        self._upload_error: Exception | None = None
        self._emit = emit
        self.evaluations = Evaluations(store)
        self.release_key: str | None = None  # None while one must be published.
        self._published_at = self._retry_at = 0.0
        self._retry_seconds = 1.0
        self._publish_error = ""
        self._due: tuple[str, int] | None = None  # The evaluation that is asked for: when, version.
        self._request: Request | None = None
        self._lowest_reward = 0.0
        self._limit_rewards: dict[str, float] = {}
        self._state: Mapping[str, Any] = {}
        self._state_at = 0.0

    @property
    def needs_release(self) -> bool:
        return (
            not self._uploading and self.release_key is None and time.monotonic() >= self._retry_at
        )

    @property
    def evaluating(self) -> str | None:
        """The evaluation that is under way: "before", "during", "after" or None."""
        return self._due[0] if self._due else None

    @property
    def unstarted_evaluation(self) -> int | None:
        """The version of an evaluation during the run, until its worker is known to serve it or a
        later one. The worker scores the first such version."""
        if self._due is None or self._due[0] != "during":
            return None
        asked = self._request and self._request.worker
        served = [one.version or 0 for one in self.buffer.status().workers if one.name == asked]
        return self._due[1] if max(served, default=0) < self._due[1] else None

    @property
    def _uploading(self) -> bool:
        return self._upload is not None and self._upload.is_alive()

    def publish(self, folder: Path, version: int, probe: Probe) -> None:
        """As `start_release`, and waits for the store."""
        self.start_release(folder, version, probe)
        self.finish_release()

    def start_release(self, folder: Path, version: int, probe: Probe) -> None:
        """Stores `folder` in the background; leave it alone until `finish_release`. After a store
        error `needs_release` becomes true again, and the caller repeats this."""
        self.finish_release()
        key = self._handover.offer(folder, version, probe) if self._handover else None
        if key and not self._publish_error:  # The engine is at most one version ahead of the store.
            self._announce(key, version)

        def upload() -> None:
            try:
                self._store_release(folder, version, probe, key)
            except Exception as error:
                self._upload_error = error

        self._upload = threading.Thread(target=upload, name="release")
        self._upload.start()

    def finish_release(self) -> None:
        """Waits for the release that is under way. Raises what a retry would not cure."""
        if self._upload is not None:
            self._upload.join()
        error, self._upload_error = self._upload_error, None
        if error is not None:
            raise error

    def _announce(self, key: str, version: int) -> None:
        self.buffer.announce(key, version)
        self.release_key = key

    def _store_release(self, folder: Path, version: int, probe: Probe, key: str | None) -> None:
        try:
            self._publisher = self._publisher or self._new_publisher()
            release = self._publisher.publish(folder, version, probe)
        except YetoError as error:
            if error.code == "E_DATA":  # Not the store's fault.
                raise
            self._retry_at = time.monotonic() + self._retry_seconds
            self._retry_seconds = min(2 * self._retry_seconds, 60)
            if error.what != self._publish_error:
                log.warning(f"policy version {version} was not published\n{error.text()}")
            self.release_key, self._publisher, self._publish_error = None, None, error.what
            return
        self.release_bytes, self._publish_error = release.bytes, ""
        self._published_at, self._retry_seconds = time.monotonic(), 1.0
        stored = {"weights": self._publisher.weights_digest(), "bytes": release.bytes}
        self._emit({"event": "rl_release", "version": version, **stored})
        self._announce(key or release.key, version)
        self.buffer.poll()
        # A worker without a version may be downloading any recent one.
        in_use = [one.version or 0 for one in self.buffer.status().workers if one.alive]
        try:
            self._publisher.collect([max(one, version - _VERSIONS_HELD) for one in in_use])
        except YetoError as error:
            log.warning(f"old releases were not deleted: {error.what}")

    def evaluate(
        self, when: str, version: int, lowest_reward: float, limit_rewards: dict[str, float]
    ) -> None:
        """Asks for an evaluation, in place of one that is still under way."""
        self._due, self._request = (when, version), None
        self._lowest_reward = min(self._lowest_reward, lowest_reward)
        self._limit_rewards = limit_rewards
        self._poll_evaluation(self.buffer.status())

    def poll(self) -> BufferStatus:
        if self.release_key is not None:
            self.buffer.poll()
        status = self.buffer.status()
        self._poll_evaluation(status)
        if self._uploading:
            return status
        self.finish_release()
        refused = any(one.note == f"{DAMAGED_RELEASE}{self.release_key}" for one in status.workers)
        if refused and time.monotonic() - self._published_at > _REPUBLISH_SECONDS:
            log.warning(f"a rollout worker refused release {self.release_key}; publishing it again")
            self.release_key = self._publisher = None  # A new publisher starts with full weights.
        return status

    @contextmanager
    def prefetching(self) -> Iterator[None]:
        """Downloads groups and hands out prompts in the background, while the trainer works."""
        done = threading.Event()

        def poll() -> None:
            with suppress(YetoError):  # The next poll of the trainer's thread raises it again.
                while not done.wait(max(self.poll_seconds, _PREFETCH_SECONDS)):
                    self.buffer.poll()

        threading.Thread(target=poll, name="prefetch", daemon=True).start()
        try:
            yield
        finally:
            done.set()

    def is_starved(self, status: BufferStatus) -> bool:
        """Whether no samples can arrive."""
        working = any(one.alive and not one.note for one in status.workers)
        return bool(self._publish_error or status.store_error or not working)

    def is_busy(self, status: BufferStatus) -> bool:
        """Whether a worker is on its way to samples or an evaluation that could arrive."""
        return not (self._publish_error or status.store_error) and self.buffer.has_busy_worker()

    def waiting_for(self, status: BufferStatus) -> str:
        if trouble := self._publish_error or status.store_error:
            return f"the store: {trouble}"
        alive = [one for one in status.workers if one.alive]
        if not alive:
            return "a rollout worker"
        if all(one.note for one in alive):
            return f"{alive[0].name}: {alive[0].note}"
        return _EVALUATION if self.evaluating in ("before", "after") else _SAMPLES

    def report(self, done: int, rounds: int, waiting_for: str | None) -> None:
        """Emits the state for `yeto status`, if it has changed."""
        status = self.buffer.status()
        state = {
            "event": "rl_state",
            "round": done,
            "rounds": rounds,
            "repeated_rounds": self.repeated_rounds,
            "waiting_for": waiting_for,
            "generating": waiting_for in (_SAMPLES, _EVALUATION) if self._handover else None,
            "buffer_groups": status.ready_groups,
            "ledger": dict(status.ledger),
            "episodes": dict(status.episodes),
            "refusals": dict(status.refusals),
            "workers": [asdict(worker) for worker in status.workers],
            "split": self.split,
            **self.course,
        }
        urgent = any(
            state.get(key) != self._state.get(key)
            for key in ("round", "waiting_for", "split", "early_end")
        )
        if urgent or (state != self._state and time.monotonic() - self._state_at > _STATE_SECONDS):
            self._state, self._state_at = state, time.monotonic()
            self._emit(state)

    def _poll_evaluation(self, status: BufferStatus) -> None:
        if self._due is None:
            return
        when, version = self._due
        result = self._request and self.evaluations.result(self._request)
        if result:
            self._due, self.final_result = None, result if when == "after" else None
            event = {"event": "rl_eval", "when": when, **asdict(result), "id": None}
            del event["prompt_scores"]
            if when != "during":
                event["row_scores"] = scores_to_json(result.heldout_scores().scores) or None
            if earlier := self.evaluations.compare_with_earlier(result, is_first=when == "before"):
                event["rescaled"] = earlier
            if result.limit_scale:
                self._lowest_reward = result.limit_scale["lowest"]
            for warning in self.evaluations.pass_rate_warnings(result, is_final=when == "after"):
                event["warnings"].append(warning)
                log.warning(f"held-out prompts: {warning}")
            self._emit(event)
            log.info(f"held-out prompts at version {result.version}: {_describe(result)}")
            if when == "during":
                self.on_score(result)
            return
        alive = [one for one in status.workers if one.alive]
        able = [one.name for one in alive if not one.note] or [one.name for one in alive]
        is_newest = self._handover is not None or not self._uploading
        key = self.release_key if when == "after" and is_newest else None
        if when == "after" and key is None:
            return
        asked = self._request
        if able and (asked is None or asked.worker not in able or asked.release != key):
            request = Request(
                secrets.token_hex(8),
                able[0],
                version,
                when != "during",
                key,
                self._lowest_reward,
                self._limit_rewards,
            )
            self._request = request if self.evaluations.ask(request) else None


def _describe(result: Result) -> str:
    if result.reward is None:
        return "no response got a reward"
    failed = f", {result.failed} responses without a reward" if result.failed else ""
    passes = "-" if result.pass_at_k is None else f"{result.pass_at_k:.3f}"
    passes += f" by {result.pass_function}" if len(result.functions) > 1 else ""
    scored = f", {result.responses} responses scored" if result.responses else ""
    figures = f"mean reward {result.reward:.3f}, pass@{result.k} {passes}"
    if (kl := result.components.get(TEACHER_KL)) is not None:
        figures = f"teacher KL {kl:.3f}" + ("" if result.pass_at_k is None else f", {figures}")
    return f"{figures}{scored}{failed}"
