# SPDX-License-Identifier: Apache-2.0
"""The rounds of a trainer island: publish the policy, wait for groups, update, and save a cut.
Rank 0 decides what happens next, and all ranks do it."""

import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

from yeto.errors import YetoError
from yeto.learner.heartbeat import mute_progress, report_progress
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.process.full_disk import waiting_for_space
from yeto.learner.process.process import Process
from yeto.learner.process.signals import Preempted
from yeto.learner.reporting.metrics import clock_text, resident_bytes
from yeto.learner.snapshots.checkpointer import Checkpointer
from yeto.learner.snapshots.stateful import Stateful, saved_fields
from yeto.learner.training.schedule import Budget, Schedule
from yeto.rl.elastic.link import Moved, SupervisorLink
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.rollouts.worker import WorkerThread
from yeto.rl.rounds.best import BestPolicy
from yeto.rl.rounds.ledger import LEDGER_FILE, EpisodeLedger, Round
from yeto.rl.rounds.probe import Prober
from yeto.rl.rounds.shares import Shares
from yeto.rl.rounds.supply import Supply
from yeto.rl.rounds.sync import AsyncSync, Sync
from yeto.rl.rounds.update import Updater, UpdateReport
from yeto.rl.rounds.versions import RoundVersions
from yeto.rl.scoring.limit_reward import LimitScale, rescaled, scale_after_rescaling
from yeto.rl.scoring.round_statistics import explain_no_variance, reward_trend, with_round
from yeto.rl.teacher.teacher import TEACHER_KL
from yeto.rl.trainers import PolicyTrainer
from yeto.rl.transport.buffer import BufferStatus
from yeto.rl.transport.evaluation import Result

BUFFER_FILE = "buffer.bin"  # What makes a snapshot a cut.
_SHARE_SECONDS = 5.0  # How long the other ranks wait for a word from rank 0.
_STOP_SECONDS = 10.0  # How long a stopped run waits for the final evaluation.
_FINAL_SECONDS = 1800.0  # How long a finished run waits for it while no rollout worker is working.

Action = Round | Literal["wait", "publish", "end", "signal"]


@dataclass
class Counts:
    """What this island has trained, over all its processes."""

    steps: int = 0  # Rounds, and so the policy version.
    optimizer_steps: int = 0
    tokens: int = 0
    targets: int = 0
    rounds_without_variance: int = 0  # In a row.
    reward: float | None = None  # The mean of the last round.
    best_reward: float | None = None
    rewards: Sequence[float] = ()  # The means of the first and the last rounds.
    began_at: float | None = None  # When the only trainer began round 0, in wall seconds.
    limit_scales: Sequence[LimitScale | None] = ()  # One for each of `rewards`.

    def _add_reward(self, reward: float, scale: LimitScale | None) -> None:
        """Adds a round's mean, and gives the earlier ones its limit reward."""
        scales = list(self.limit_scales) or [None for _ in self.rewards]
        rewards = list(self.rewards)
        for index, earlier in enumerate(scales):
            if earlier and scale:
                rewards[index] = rescaled(rewards[index], earlier, scale)
                scales[index] = scale_after_rescaling(earlier, scale)
        if rewards != list(self.rewards):
            self.best_reward = max(rewards)
        self.rewards = with_round(rewards, reward)
        self.limit_scales = with_round(scales, scale)


@dataclass(frozen=True)
class Parts:
    trainer: PolicyTrainer
    updater: Updater
    prompts: Prompts
    checkpointer: Checkpointer
    sync: Sync
    rounds: int
    best: BestPolicy | None = None
    versions: RoundVersions | None = None


class RoundLoop(Stateful):
    def __init__(self, options: Options, parts: Parts, process: Process) -> None:
        self.counts = Counts()
        self.rounds = parts.rounds  # On rank 0, it follows what is taken over or given up.
        self.supply: Supply | None = None  # Only rank 0 has these four, once it has joined.
        self._ledger: EpisodeLedger | None = None
        self.worker: WorkerThread | None = None
        self.supervisor: SupervisorLink | None = None
        self.best = parts.best
        self.versions = parts.versions
        self.cut_files: dict[str, bytes] = {}  # Further files of every cut.
        self.joined_at = 0  # The syncer's global step then. A later merge is newer than any cut.
        self.failed_while_waiting = False  # On rank 0. The other ranks can still save a cut then.
        self.export_root = Path(options.out_dir)
        self._options = options
        self._parts = parts
        self._process = process
        self._schedule = Schedule(options, Budget(local_steps=parts.rounds))
        self._scheduled = 0  # The rounds that it has counted.
        covers_epochs = parts.rounds != options.rl_rounds
        self._shares = Shares(options.seat or 0, options.seats, parts.rounds, covers_epochs)
        self._cuts: dict[int, bytes] = {}  # Buffer states of cuts that are not durable yet.
        self._last_cut = 0
        self._between_rounds = True  # Only then do buffer and weights fit together in a cut.
        self._ending: str | None = None
        self._early_end: str | None = None
        self._end_by = float("inf")
        self._is_concluding = False
        self._started = self._waiting_since = time.monotonic()
        self._first_round = 0
        prompt_at = parts.prompts.at if parts.prompts.processor else None
        self._prober = Prober(parts.trainer, parts.sync.several, prompt_at)
        self._sync = parts.sync
        parts.sync.on_wait = self.report

    def use_store(self, supply: Supply, ledger: EpisodeLedger, export_root: Path) -> None:
        """On rank 0, before `run`. The store opens only when the island knows its rounds."""
        self.supply, self._ledger, self.export_root = supply, ledger, export_root
        supply.repeated_rounds = self._sync.repeated_rounds
        supply.on_score = self._take_score
        if self.best is not None:
            self.best.first_result = supply.evaluations.first

    def _take_score(self, result: Result) -> None:
        if self.best is not None:
            self.best.evaluated(result)
        self._keep_version(result)

    def _keep_version(self, result: Result | None) -> None:
        if self.versions and self.supply and self.versions.draft_round is not None:
            self.versions.keep(result, self.supply.evaluations.first() if result else None)

    def state(self) -> dict[str, Any]:
        shares = self._shares.state() if isinstance(self._sync, AsyncSync) else {}
        return asdict(self.counts) | {"joined_at": self.joined_at} | self._prober.state() | shares

    def restore(self, facts: dict[str, Any]) -> None:
        self.counts = saved_fields(Counts, facts)
        self.counts.rounds_without_variance = 0  # A resumed run gets another chance.
        self._prober.restore(facts)
        self._shares.restore(facts, self.counts.steps)
        self._last_cut = self._first_round = self.counts.steps

    def run(self) -> str:
        """Trains until the run ends, and says why it did. Raises Preempted after a signal."""
        counts, ranks = self.counts, self._process.ranks
        self._sync.idle()
        counts.steps = self._first_round = ranks.first(self._pass_merged_rounds)
        if counts.steps == 0 and not self._sync.several:
            counts.began_at = time.time()
        self._share_rounds()
        if counts.steps == 0 and not self._sync.joined_late and not self._options.seat:
            self._evaluate("before")
        versions, supply = self.versions, self.supply
        if (
            supply
            and versions
            and self._parts.prompts.heldout
            and versions.find_draft(counts.steps)
        ):
            self._evaluate("during")
        try:
            self._work(self._sync.boundary.draining)
        finally:
            self._keep_version(supply.final_result if supply else None)
        return str(ranks.share(self._ending))

    def conclude(self, stopped: bool) -> None:
        """Publishes the merged weights of several islands, and has them evaluated."""
        with self._turn():
            self._publish()
        self._end_by = time.monotonic() + (_STOP_SECONDS if stopped else _FINAL_SECONDS)
        self._is_concluding = not stopped
        if self._sync.leads:
            self._evaluate("after")
        self._work(lambda: False)

    def take_devices(self, for_good: bool = True) -> None:
        """All ranks call this before they use the trainer outside `run` and `conclude`. A colocated
        engine is stopped, or else sleeps until `conclude`."""
        if self.worker is not None and for_good:
            self.worker.leave_devices()
        elif self.worker is not None:
            self.worker.pause(interrupt=True)
        self._process.ranks.share(None)

    def finish_release(self) -> None:
        if self.supply is not None:
            self.supply.finish_release()

    def report(self, waiting_for: str | None) -> None:
        if self.supply is not None:
            self.supply.course = {
                "optimizer_steps": self.counts.optimizer_steps,
                "began_at": self.counts.began_at,
                "early_end": self._early_end,
                "rounds_each": self._parts.rounds,
                **reward_trend(self.counts.rewards),
            }
            self.supply.report(self.counts.steps, self.rounds, waiting_for)

    def cut(self) -> None:
        """Saves a cut, unless there is one of this round. All ranks call it."""
        if self.counts.steps == self._last_cut or not self._between_rounds:
            return
        self._last_cut, files = self.counts.steps, dict(self.cut_files)
        if self.supply is not None:
            files[BUFFER_FILE] = self._cuts[self._last_cut] = self.supply.buffer.state()
            files |= self.supply.evaluations.cut_files()
        if self._ledger is not None:
            files[LEDGER_FILE] = self._ledger.state()
        weights = self._parts.trainer.state_dict()
        self._parts.checkpointer.save(weights, self.state(), self._sync.saved(), files)

    def release_segments(self, finished: bool = False) -> None:
        """Lets the buffer delete what the newest durable cut covers."""
        checkpointer = self._parts.checkpointer
        durable = checkpointer.durable_step() if finished else checkpointer.safe_step()
        if self.supply is not None and durable is not None and durable in self._cuts:
            self.supply.buffer.cut_is_durable(self._cuts[durable])
            self._cuts = {step: state for step, state in self._cuts.items() if step > durable}

    def _must_move(self, is_stopped: Callable[[], bool]) -> bool:
        supply, counts, rounds = self.supply, self.counts, self.rounds
        assert supply is not None and self.supervisor is not None
        left = 0 if self._ending or is_stopped() else max(0, rounds - counts.steps)
        answer = self.supervisor.report(counts.steps, left, counts.tokens)
        supply.split = answer.split
        if answer.leave:
            supply.report(counts.steps, rounds, "its restart with another number of ranks")
        return answer.leave

    def _leave_at_cut(self) -> None:
        """Returns only if the cut cannot be written, which the supervisor learns from the next
        report."""
        self.cut()
        self.finish_release()
        newest, steps = self._parts.checkpointer.finish(), self.counts.steps
        saved = int(newest.name.removeprefix("step-")) if newest else self._first_round
        if self._process.ranks.share(saved == steps):
            raise Moved

    def _pass_merged_rounds(self) -> int:
        """Takes the stored rounds that the policy has already, and returns the next one."""
        assert self.supply is not None and self._ledger is not None
        steps, buffer = self.counts.steps, self.supply.buffer
        if steps < self._sync.merged_rounds:
            log.info(f"the other islands are at round {self._sync.merged_rounds}; catching up")
            buffer.poll()
        while steps < self._sync.merged_rounds and self._ledger.take(steps):
            steps += 1
        return steps

    def _work(self, is_stopped: Callable[[], bool]) -> None:
        ranks = self._process.ranks

        def decide() -> Action:
            try:
                return self._next_action(is_stopped)
            except (YetoError, OSError):
                self.failed_while_waiting = True
                raise

        while (action := ranks.first(decide)) != "end":
            if action == "signal":
                raise Preempted
            if action == "publish":
                with self._turn():
                    self._publish()
            elif action != "wait":
                self._round(action)
            if self._options.rl_elastic and ranks.first(lambda: self._must_move(is_stopped)):
                self._leave_at_cut()

    def _next_action(self, is_stopped: Callable[[], bool]) -> Action:
        supply, until = self.supply, time.monotonic() + _SHARE_SECONDS
        assert supply is not None and self._ledger is not None
        while time.monotonic() < until:
            if self._process.stop.requested:
                return "signal"
            if self.worker is not None:
                self.worker.check()
            self.release_segments()
            status = supply.poll()
            if supply.is_busy(status):
                mute_progress(False)
                report_progress()
                if self._is_concluding:
                    self._end_by = time.monotonic() + _FINAL_SECONDS
            self._decide_end(status, is_stopped())
            if self._ending and (not supply.evaluating or time.monotonic() > self._end_by):
                self.report(None)
                mute_progress(False)
                return "end"
            # A colocated engine cannot evaluate a version once the trainer has the devices.
            # Other engines would evaluate a later version than the saved one.
            has_draft = self.versions is not None and self.versions.draft_round is not None
            must_wait = has_draft or self._options.rl_placement == "colocated"
            awaits_score = supply.evaluating == "before" or (must_wait and supply.evaluating)
            idle = self._ending or supply.release_key is None or awaits_score
            taken = None if idle else self._ledger.take(self.counts.steps)
            self.report(None if taken else supply.waiting_for(status))
            self._sync.idle(not taken and supply.is_starved(status))
            if taken:
                self._between_rounds = False
                mute_progress(False)
                return taken
            time.sleep(supply.poll_seconds)
            if supply.needs_release:
                mute_progress(True)  # This may be the same release again and again.
                return "publish"
        return "wait"

    def _decide_end(self, status: BufferStatus, stopped: bool) -> None:
        options, counts = self._options, self.counts
        if stopped:
            self._end_by = min(self._end_by, time.monotonic() + _STOP_SECONDS)
        if self._ending:
            return
        if (status.failed_share or 0) > options.reward_max_failures:
            raise YetoError(
                "E_DATA",
                f"{status.failed_share:.0%} of the recent responses got no reward, more than "
                f"--reward-max-failures allows; the last error: {status.last_error}",
                hint="see them with yeto rl samples --failed, and fix the reward function or agent",
            )
        filtered = status.filtered_in_a_row // options.rollout_batch_size
        flat = max(filtered, counts.rounds_without_variance)
        if counts.steps >= self.rounds:
            self._ending = "limit reached"
        elif stopped:
            self._ending = "the run was stopped"
        elif flat >= options.rl_no_variance_rounds:
            reward = status.filtered_reward if filtered else counts.reward
            if filtered:  # No round will count these groups, but the verdict must.
                counts._add_reward(reward or 0, None)
            learned = counts.optimizer_steps > 0
            assert self._ledger is not None
            solved = self._ledger.passes.is_solved(reward or 0, is_filtered=bool(filtered))
            self._ending = explain_no_variance(
                flat, reward or 0, counts.best_reward, learned, solved
            )
            if filtered:
                self._ending += " (such rounds are filtered, and not counted)"
            self._ending += self._ledger.passes.describe()
            self._early_end = f"after round {counts.steps} of {self.rounds}, {self._ending}"
        if self._ending and not self._sync.several:
            self._evaluate("after")

    def _evaluate(self, when: str) -> None:
        if self.supply is not None and self._ledger is not None and self._parts.prompts.heldout:
            limit_rewards = self._ledger.heldout_limit_rewards()
            self.supply.evaluate(when, self.counts.steps, self._ledger.lowest_reward, limit_rewards)

    @contextmanager
    def _turn(self, interrupt: bool = True) -> Iterator[None]:
        """The trainer's turn on shared devices. It must end with `_publish`, which frees them."""
        worker, supply = self.worker, self.supply
        paused = worker and supply and worker.paused(lambda: supply.release_key, interrupt)
        with paused or nullcontext():
            self._process.ranks.share(None)  # No rank may begin before the engine has left.
            yield

    def _save_version(self) -> bool:
        versions, step = self.versions, self.counts.steps
        if not (versions and versions.is_due(step) and self._process.ranks.share(self._sync.leads)):
            return False
        versions.draft(step)
        if not self._parts.prompts.heldout:
            self._keep_version(None)
        return True

    def _round(self, taken: Round) -> None:
        options, counts, ranks = self._options, self.counts, self._process.ranks
        self._between_rounds = False
        begun, version = time.monotonic(), counts.steps
        prefetching = self.supply.prefetching() if self.supply else nullcontext()
        with self._turn(interrupt=False), prefetching:
            self._sync.set_phase("train")
            statistics = taken.statistics
            self._warn(statistics.warnings, version)
            counts._add_reward(statistics.reward, statistics.limit_scale)
            if self.best is not None:
                self.best.before_update(
                    version, counts.rewards, self._sync.leads, statistics.limit_scale
                )
            rate = self._next_rate()
            update = UpdateReport(has_variance=True)
            if version >= self._sync.merged_rounds:
                groups = list(map(self._parts.prompts.with_images, taken.groups))
                self._prober.before_update(groups)
                update = self._parts.updater.run(groups, version, rate)
            counts.steps += 1
            counts.optimizer_steps += update.steps
            counts.tokens += update.tokens
            counts.targets += update.targets
            flat = 0 if update.has_variance else counts.rounds_without_variance + 1
            counts.rounds_without_variance, counts.reward = flat, statistics.reward
            if counts.best_reward is None or statistics.reward > counts.best_reward:
                counts.best_reward = statistics.reward
            trained = time.monotonic()
            try:
                self._sync.after_round(counts.steps, update.tokens)
            except (
                Preempted
            ):  # It was waiting for the syncer, which the only trainer does not need.
                self._between_rounds = not self._sync.several
                raise
            self._sync.idle()
            self._share_rounds(trained - self._waiting_since)
            self._between_rounds = True
            self._parts.checkpointer.stepped(counts.steps, counts.tokens)
            has_saved = self._save_version()
            every, due = options.rl_cut_every, self._parts.checkpointer.due
            if counts.steps % every == 0 if every else ranks.share(due()):
                self.cut()  # Before the release, which may have to wait for the last one.
            every = options.rl_eval_every if self._sync.leads else 0
            if has_saved or (every and counts.steps % every == 0 and counts.steps < self.rounds):
                self._evaluate("during")
            if self.best is not None:
                asked = self.supply.unstarted_evaluation if self.supply else None
                self.best.after_update(counts.steps, asked)
            self._publish()
        published = time.monotonic()
        if self.supervisor is not None:
            self.supervisor.train_s += trained - begun - self._sync.gradient_wait_s
            self._sync.gradient_wait_s = 0.0
            self.supervisor.release_s += published - trained
        if self.supply is not None:
            details = {
                "buffer_groups": self.supply.buffer.status().ready_groups,
                "wait_s": begun - self._waiting_since,
                "train_s": trained - begun,
                "release_s": published - trained,
                "release_bytes": self.supply.release_bytes,
                "kl": update.kl,
                "clip_fraction": update.clip_fraction,
                "mismatch": update.mismatch,
                "rollout_gap": update.rollout_gap,
                "mismatch_limit": self._parts.updater.monitor.limit,
                "mismatch_non_finite": self._parts.updater.monitor.is_non_finite,
            }
            step = {"loss": update.loss, "lr": rate, "grad_norm": update.grad_norm}
            self._log(step, asdict(statistics) | details, update.tokens)

    def _warn(self, warnings: Sequence[str], version: int) -> None:
        is_due = (version + 1 - self._first_round).bit_count() == 1  # Ever more rarely.
        if self.supply is not None and is_due:
            for warning in warnings:
                log.warning(f"round {version + 1}: {warning}")

    def _share_rounds(self, round_s: float | None = None) -> None:
        """At the start, and after each round, which took `round_s`."""
        sync, shares = self._sync, self._shares
        if self._ledger is None or not isinstance(sync, AsyncSync):
            return
        if round_s is not None:
            shares.count_round(round_s, sync.has_pushed)
        has_moved = shares.plan(sync.report, sync.boundary)
        self.rounds = self.counts.steps + shares.left
        self._ledger.plan_rounds(self.rounds, shares.next_round if has_moved else None)
        if has_moved:
            seat, index = shares.next_round
            log.info(f"taking over rounds {index + 1} to {index + shares.left} of island {seat}")

    def _next_rate(self) -> float:
        """A round that is taken over has the rate that its own island would have given it."""
        index = self.counts.steps
        if isinstance(self._sync, AsyncSync):
            index = self._process.ranks.share(self._shares.next_round[1])
        if index < self._scheduled:
            self._schedule = Schedule(self._options, Budget(local_steps=self._parts.rounds))
            self._scheduled = 0
        while self._scheduled <= index:
            rate = self._schedule.rate(0)
            self._schedule.trained(0)
            self._scheduled += 1
        return rate

    def _publish(self) -> None:
        folder = self.export_root / "yeto-export"
        self.finish_release()
        if self.supply is not None:
            shutil.rmtree(folder, ignore_errors=True)
            waiting_for_space(lambda: folder.mkdir(parents=True))
        probe = self._prober.export(folder, self._parts.prompts.at(0).ids)
        if self._options.rl_placement == "colocated":
            self._parts.trainer.free_memory()
            self._process.ranks.gather(None)  # The release wakes the engine on all devices.
        if self.supply is not None:
            self.supply.start_release(folder, self.counts.steps, probe)

    def _log(self, step: dict[str, Any], rl: dict[str, Any], tokens: int) -> None:
        counts, rounds, now = self.counts, self.rounds, time.monotonic()
        if counts.steps == self._first_round + 1:  # The first round also waited for the engine.
            self._started = now
        done, seconds = counts.steps - self._first_round - 1, now - self._waiting_since
        left = (now - self._started) / done * (rounds - counts.steps) if done else None
        self._waiting_since = now
        self._process.metrics.emit(
            {
                "step": counts.steps,
                "tokens": counts.tokens,
                "targets": counts.targets,
                **step,
                "nan_steps": self._parts.updater.nan_steps,
                "tok_s": tokens / seconds,
                "step_s": seconds,
                "progress": self._shares.progress or counts.steps / rounds,
                "eta_s": left,
                "mem_bytes": resident_bytes(),
                "store_error": self._parts.checkpointer.store_error,
                "rl": rl,
            }
        )
        kl = rl["components"].get(TEACHER_KL)
        log.info(
            f"round {counts.steps}/{rounds} reward {rl['reward']:.3f} "
            f"response length {rl['response_len']:.1f} policy lag {rl['policy_lag']:.1f} "
            f"waited {rl['wait_s']:.1f} s trained {rl['train_s']:.1f} s"
            + (f" {rl['undrawn_prompts']} prompts not drawn" if rl["undrawn_prompts"] else "")
            + ("" if kl is None else f" teacher KL {kl:.3f}")
            + (f" eta {clock_text(left)}" if left else "")
            + (" (no reward variance, so no step)" if counts.rounds_without_variance else "")
        )
