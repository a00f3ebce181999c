# SPDX-License-Identifier: Apache-2.0
"""The rollout worker: it follows policy releases, generates and scores groups, and writes them to
the buffer. A rollout island runs it as its program, and a trainer island in a thread."""

import asyncio
import hashlib
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from yeto import engines
from yeto.engines.pool import first_of
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.heartbeat import report_progress
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.rl import agents, rewards
from yeto.rl.agents._agent_process import open_agent_process
from yeto.rl.elastic.planner import engine_load
from yeto.rl.ports import Agent, Policy, Sampling, Store
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.releases import Fetcher
from yeto.rl.releases.handover import Handover
from yeto.rl.rollouts.activity import Activity
from yeto.rl.rollouts.episode_guard import EpisodeGuard
from yeto.rl.rollouts.progress import EpisodeProgress, GroupProgress
from yeto.rl.rollouts.unfinished import UnfinishedGroups
from yeto.rl.samples import Episode, Group, Prompt
from yeto.rl.scoring.passing import PassRule
from yeto.rl.scoring.wrong_answers import with_provisional_limit_reward
from yeto.rl.teacher.teacher import BaseTeacher, evaluates_kl, open_teacher
from yeto.rl.transport.buffer import BufferWriter
from yeto.rl.transport.evaluation import Evaluations, Request, summarize

# The start of the note by which a worker asks the trainer to publish a release again.
DAMAGED_RELEASE = "refused the damaged release "
_RETRY_SECONDS = 2.0
_SAVE_SECONDS = 1.0  # How long a finished response may be only in memory.
_LOAD_SECONDS = 7200.0  # Installing an engine or loading a policy, as the default --setup-timeout.


@dataclass(frozen=True)
class _Ports:
    engine: engines.Pool
    agent: Agent
    reward: rewards.Rewards
    teacher: BaseTeacher | None = None


class RolloutWorker:
    def __init__(
        self,
        options: Options,
        base: BaseFolder,
        prompts: Prompts,
        store: Store,
        heartbeat: Callable[[], None] = lambda: None,
    ) -> None:
        """`store` is that of the trainer. `heartbeat` is called at every poll of the buffer."""
        self.name = f"island-{options.seat or 0}"
        # A colocated trainer sets this. The engine then never loads a stored release, such as that
        # of an earlier process, so it starts only after the trainer has left the devices.
        self.handover: Handover | None = None
        self.shared_model: object = None  # From such a trainer's `share_base`.
        self._options = options
        self._base = base
        self._prompts = prompts
        self._heartbeat = heartbeat
        self._poll_seconds = store.poll_seconds
        self._scratch = Path(options.out_dir) / "rollout"
        self._writer = BufferWriter(
            store.child("buffer"), self.name, self._scratch / "spool", options.rl_spool_limit
        )
        self._unfinished = UnfinishedGroups(store, self.name, options.n_samples_per_prompt)
        self._is_fenced = False
        self._fetcher = Fetcher(store.child("releases"), self._scratch)
        self._evaluations = Evaluations(store)
        self._ports: _Ports | None = None
        self._serving: str | None = None  # The key of a release.
        self._wanted: str | None = None
        self._policy: Policy | None = None
        self._answered = ""  # The id of an evaluation request.
        self._running = 0  # Groups that are being generated or scored.
        self._evaluating = False
        self._busy_seconds = self._counted_at = 0.0
        self._note: Callable[[], str] = lambda: "starting the engine"
        self._outage: Callable[[], str] = lambda: ""
        self._trouble = ""
        self._agent_guard = EpisodeGuard(self._play)
        self._has_finished_group = False
        self._activity = Activity()
        self._asleep = False  # Responses under way then wait for the trainer.
        self._changed = asyncio.Event()
        self._polled = asyncio.Event()
        # Held to activate and to evaluate, and by a trainer while it uses shared devices.
        self._turn = asyncio.Lock()
        self._interrupted = asyncio.Event()

    async def run(self) -> None:
        """Works until it is cancelled, or raises the first error of any part."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._poll_buffer(tasks))
                tasks.create_task(self._keep_unfinished())
                serving = tasks.create_task(self._serve())
                try:
                    await asyncio.wait([serving])
                finally:  # The other tasks still run, unless one of them has failed.
                    if self._ports and not (serving.done() or serving.cancelling()):
                        await self._ports.engine.end_generation()
        except ExceptionGroup as errors:
            raise first_error(errors) from None

    async def pause(self, interrupt: bool = False) -> None:
        """Leaves shared devices to the trainer, until `resume` and the next release. It waits for
        an evaluation, unless it may `interrupt` it; that one starts again later."""
        if interrupt:
            self._interrupted.set()
        await self._turn.acquire()
        self._interrupted.clear()
        self._asleep = True
        if self._ports is not None:
            await self._ports.engine.sleep()
            if self._ports.teacher:
                await self._ports.teacher.sleep()

    async def resume(self, key: str | None) -> None:
        """`key` names the newest release. Activating it wakes the engine, even if it is old."""
        if self._ports is not None and self._policy is not None and key == self._serving:
            await self._activate(self._ports, self._policy)
        self._turn.release()
        self._changed.set()

    async def stop_engines(self) -> None:
        """Frees their devices for good, whatever the engines are doing."""
        if self._ports is not None:
            engine = self._ports.engine
            await (engine.sleep() if self._options.rollout_url else engine.resize(0))
            if self._ports.teacher:
                await self._ports.teacher.stop()

    async def resize(self, count: int) -> None:
        """Changes the number of engines, as `Pool.resize` does."""
        assert self._ports is not None
        await self._ports.engine.resize(count)

    async def until_serving(self) -> None:
        assert self._ports is not None
        await self._ports.engine.until_serving()

    @property
    def is_healthy(self) -> bool:
        return not (self._trouble or self._note())

    def busy_seconds(self) -> float:
        """How long the engines have worked so far, weighted by their load. Call it before every
        change of that load."""
        now = time.monotonic()
        load = engine_load(self._running, self._capacity(), self._options.rollout_batch_size)
        self._busy_seconds += (now - self._counted_at) * max(load, self._evaluating)
        self._counted_at = now
        return self._busy_seconds

    def _capacity(self) -> int:
        """How many groups may be generated at once."""
        responses = self._ports.engine.concurrency if self._ports else 0
        return int(max(1, responses // self._options.n_samples_per_prompt))

    async def _serve(self) -> None:
        options, chat = self._options, self._prompts.chat
        shared = options.rl_placement == "colocated"
        devices = engine_devices(options)
        starting = ExitStack()
        starting.enter_context(self._activity.job(_LOAD_SECONDS))
        async with (
            rewards.open_rewards(options, chat, len(self._prompts)) as reward,
            open_teacher(options, self._scratch, devices) as teacher,
            engines.open_engines(
                options,
                self._base.path,
                self._scratch,
                devices,
                shared,
                teacher.neighbor if teacher else None,
                self._prompts.processor,
                self.shared_model,
            ) as engine,
            open_agent_process(options, engine, engine.clock, chat)
            if options.is_multi_turn
            else agents.open_agent(options, engine, chat) as agent,
        ):
            starting.close()
            self._ports = ports = _Ports(engine, agent, reward, teacher)
            self._outage = lambda: (
                reward.trouble or self._agent_guard.trouble or (teacher.outage() if teacher else "")
            )
            self._note = lambda: engine.note or (teacher and teacher.note()) or self._outage()
            while True:
                self._polled.clear()
                await self._follow(ports)
                await self._polled.wait()

    async def _poll_buffer(self, tasks: asyncio.TaskGroup) -> None:
        waited_for = ""
        while True:
            self._changed.clear()
            note = self._trouble or self._note()
            waits = self._ports is not None and (self._asleep or self._outage())
            busy = self._activity.poll() and not waits
            if busy and self._turn.locked() and not self._asleep:
                report_progress()  # A colocated trainer waits for its turn, and cannot report it.
            orders = await asyncio.to_thread(self._writer.poll, self._serving, note, busy)
            if orders.fenced:
                self._is_fenced = True
                raise YetoError("E_CONFLICT", f"a newer process has replaced {self.name}")
            self._heartbeat()
            self._wanted = orders.release_key
            if orders.waiting_for != waited_for and "store" in orders.waiting_for:
                log.warning(f"waiting for {orders.waiting_for}")
            waited_for = orders.waiting_for
            if self._ports is not None and self._serving is not None and not self._turn.locked():
                self.busy_seconds()
                freed = self._unfinished.waiting_episodes // self._options.n_samples_per_prompt
                positions = self._writer.claim(self._capacity() + freed - self._running)
                self._running += len(positions)
                # A continued response has other rounding errors than an uninterrupted one.
                continues = positions and not self._options.deterministic
                saved = await self._unfinished.keys() if continues else []
                for position in positions:
                    tasks.create_task(self._generate_group(self._ports, position, saved))
            self._polled.set()
            with suppress(TimeoutError):
                async with asyncio.timeout(self._poll_seconds):
                    await self._changed.wait()

    async def _keep_unfinished(self) -> None:
        """Saves unfinished groups. The last save does not wait for responses to end."""
        try:
            while True:
                await asyncio.sleep(_SAVE_SECONDS)
                # A cancelled write would continue in its thread, and could replace the last one.
                await asyncio.shield(self._unfinished.save())
                if not self._writer.has_spooled_groups():
                    await self._unfinished.delete_obsolete()
        finally:
            if self._serving is not None and not self._is_fenced:
                if unsaved := await self._unfinished.save(is_final=True):
                    log.warning(f"the store did not take {unsaved} unfinished groups")
                await asyncio.to_thread(self._writer.leave)

    async def _follow(self, ports: _Ports) -> None:
        """Activates the release that the trainer names, and evaluates it if asked to."""
        key, policy = self._wanted, None
        if key is None or self._is_replaced(key):
            return
        if key != self._serving and self.handover is not None:
            policy = self.handover.policy
        elif key != self._serving:
            try:
                policy = await asyncio.to_thread(self._fetcher.fetch, key)
            except YetoError as error:
                await self._report(key, error)
                return
        request = await asyncio.to_thread(self._request)
        current = policy or self._policy
        assert current is not None
        due = request if request and request.accepts(current.version, key) else None
        if policy is None and due is None:
            return
        async with self._turn:
            if self._is_replaced(key):
                return
            if policy is not None:
                begun = time.monotonic()
                await self._activate(ports, policy)
                seconds = time.monotonic() - begun
                log.info(f"serving policy version {policy.version} (loaded in {seconds:.2f} s)")
                self._serving, self._policy, self._trouble = key, policy, ""
                await asyncio.to_thread(self._fetcher.retire, policy)
            if due is not None:
                self.busy_seconds()
                self._evaluating = True
                await first_of(
                    self._evaluate(ports, due, current.version), self._interrupted.wait()
                )
                self.busy_seconds()
                self._evaluating = False
        self._changed.set()

    async def _activate(self, ports: _Ports, policy: Policy) -> None:
        self._asleep = False
        with self._activity.job(_LOAD_SECONDS):
            if ports.teacher:
                await ports.teacher.wake()
            if policy.probe and policy.probe.position is not None:
                policy = replace(policy, probe_prompt=await self._prompt(policy.probe.position))
            await ports.engine.activate(policy)

    async def _prompt(self, position: int) -> Prompt:
        if self._prompts.processor:  # Reading images would hold up the responses.
            return await asyncio.to_thread(self._prompts.at, position)
        return self._prompts.at(position)

    def _is_replaced(self, key: str) -> bool:
        return self.handover is not None and key != self.handover.key

    async def _report(self, key: str, error: YetoError) -> None:
        damaged = error.code in ("E_DAMAGED", "E_NOT_FOUND")
        trouble = f"{DAMAGED_RELEASE}{key}" if damaged else f"cannot download {key}: {error.what}"
        if trouble != self._trouble:
            log.warning(f"release {key} is not served\n{error.text()}")
        self._trouble = trouble
        await asyncio.sleep(_RETRY_SECONDS)

    def _request(self) -> Request | None:
        request = self._evaluations.request() if self._prompts.heldout else None
        mine = request is not None and request.worker == self.name and request.id != self._answered
        return request if mine else None

    async def _evaluate(self, ports: _Ports, request: Request, version: int) -> None:
        count = self._options.rl_eval_samples
        limit = asyncio.Semaphore(max(1, ports.engine.concurrency // count))
        progress = [GroupProgress.new(count) for _ in self._prompts.heldout]

        async def attempt(index: int, prompt: Prompt) -> list[Episode]:
            async with limit:  # The same seeds for every version make their scores comparable.
                return await self._episodes(ports, prompt, progress[index], f"held-out {index}")

        async with asyncio.TaskGroup() as tasks:
            groups = [tasks.create_task(attempt(*one)) for one in enumerate(self._prompts.heldout)]
        sources = [prompt.source for prompt in self._prompts.heldout]
        scored = [group.result() for group in groups]
        lost_attempts = sum(group.lost_attempts for group in progress)
        request = replace(request, pass_threshold=PassRule.of(self._options).threshold)
        names, prompts = ports.reward.names, self._prompts.heldout
        result = summarize(request, version, scored, sources, names, lost_attempts, prompts)
        if self._options.is_teacher_only:
            result = replace(result, pass_at_k=None, pass_rate=None)
        while not await asyncio.to_thread(self._evaluations.answer, self.name, result):
            await asyncio.sleep(_RETRY_SECONDS)
        self._answered = request.id

    async def _generate_group(self, ports: _Ports, position: int, saved: Sequence[str]) -> None:
        count, prompt = self._options.n_samples_per_prompt, await self._prompt(position)
        assert self._policy is not None
        version_min = self._policy.version - self._options.rl_max_policy_age
        progress = await self._unfinished.begin(position, saved, version_min)
        episodes = await self._episodes(ports, prompt, progress, str(position))
        episodes = with_provisional_limit_reward(episodes, PassRule.of(self._options))
        if errors := [episode.error for episode in episodes if episode.reward is None]:
            log.warning(f"{prompt.place}: {len(errors)} of {count} responses failed: {errors[0]}")
        group = Group(position, episodes, progress.lost_attempts)
        await asyncio.to_thread(self._writer.finish, group)
        self._unfinished.end(position)
        self.busy_seconds()
        self._running -= 1
        if not self._has_finished_group:
            self._has_finished_group = True
            log.info("the first group of responses is generated and scored")
        self._changed.set()

    async def _episodes(
        self, ports: _Ports, prompt: Prompt, progress: GroupProgress, key: str
    ) -> list[Episode]:
        heldout = prompt.is_heldout
        options = self._options

        def sampling(index: int) -> Sampling:
            digest = hashlib.sha256(f"{options.seed} {key} {index}".encode()).digest()
            own = Sampling(
                options.rollout_max_response_len,
                self._prompts.chat.stop_ids,
                options.rollout_temperature,
                options.rollout_top_p,
                options.rollout_top_k,
                seed=int.from_bytes(digest[:4]) >> 1,
                group=key,
                trains=not heldout,
            )
            return _for_evaluation(own, options) if heldout else own

        has_trained = self._policy is not None and self._policy.version > 0
        finished = [episode.finished for episode in progress.episodes]
        starts = [
            (episode, prompt, sampling(index))
            for index, episode in enumerate(progress.episodes)
            if not episode.finished
        ]
        played = iter(await self._agent_guard.run(starts, has_trained))
        episodes = [episode or next(played) for episode in finished]
        if refusals := sum((Counter(one.refusals) for one in episodes), Counter[str]()):
            counts = ", ".join(f"{count} {cause}" for cause, count in refusals.items())
            log.info(f"{prompt.place}: refused requests: {counts}")
        if not options.is_teacher_only:
            # Calls may wait for a worker, which is work as long as those before them succeed.
            with self._activity.job(options.reward_timeout, ports.reward.scored_at):
                episodes = await ports.reward.score(prompt, episodes)
        if ports.teacher and (not heldout or evaluates_kl(options)):
            with self._activity.job(_LOAD_SECONDS, ports.teacher.scored_at):
                episodes = await ports.teacher.score(episodes)
        self._activity.group_ended(any(one.reward is not None for one in episodes))
        return episodes

    async def _play(self, starts: list[tuple[EpisodeProgress, Prompt, Sampling]]) -> list[Episode]:
        assert self._ports is not None
        has_functions = bool(self._options.reward_function)  # Only they read metadata.
        with self._activity.job(
            self._options.rl_episode_timeout, clock=self._ports.engine.clock.now
        ):
            async with asyncio.TaskGroup() as tasks:
                runs = [
                    tasks.create_task(
                        episode.play(self._ports.agent, prompt, sampling, has_functions)
                    )
                    for episode, prompt, sampling in starts
                ]
        return [run.result() for run in runs]


def _for_evaluation(sampling: Sampling, options: Options) -> Sampling:
    if options.rl_eval_temperature == 0:  # Every engine takes this as greedy.
        return replace(sampling, temperature=1.0, top_p=1.0, top_k=1)
    given = {key: getattr(options, f"rl_eval_{key}") for key in ("temperature", "top_p", "top_k")}
    return replace(sampling, **{key: value for key, value in given.items() if value is not None})


def engine_devices(options: Options) -> Sequence[int]:
    """The GPUs, or CPU cores, of this island's engines. A partition follows the trainer's.
    With --rl-elastic they are all devices of the island, since the engines' share changes."""
    own: int = options.threads or options.ranks
    partition = options.rl_rollout_gpus or 0
    own += partition if options.rl_elastic else 0
    first = int(os.environ.get("YETO_FIRST_CARD", (options.seat or 0) * own))
    if options.rl_placement == "partitioned" and not options.rl_elastic:
        return range(first + own, first + own + partition)
    return range(first, first + own)


def first_error(error: BaseException) -> BaseException:
    return first_error(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error


class WorkerThread:
    """A worker beside a trainer, on an event loop of its own."""

    def __init__(self, worker: RolloutWorker, shares_devices: bool) -> None:
        self._worker = worker
        self._shares_devices = shares_devices
        self._is_paused = self._is_cancelled = False
        self._error: Exception | None = None
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        self._loop = self._runner.get_loop()
        self._task = self._loop.create_task(worker.run())
        self._thread = threading.Thread(target=self._run, name="rollout", daemon=True)
        self._thread.start()

    def check(self) -> None:
        """Raises the error that ended the worker. Requests that fail as it is stopped are none."""
        if self._error is not None and not self._is_cancelled:
            raise self._error

    def pause(self, interrupt: bool) -> None:
        """Begins the trainer's turn. It lasts until the end of the next `paused`."""
        if self._shares_devices and not self._is_paused:
            self._call(self._worker.pause(interrupt))
            self._is_paused = True

    @contextmanager
    def paused(
        self, newest_release: Callable[[], str | None], interrupt: bool = False
    ) -> Iterator[None]:
        """The trainer's turn on the devices, if the engine shares them."""
        self.pause(interrupt)
        yield
        if self._is_paused:
            self._is_paused = False
            self._call(self._worker.resume(newest_release()))

    def leave_devices(self) -> None:
        """Stops a worker that shares the trainer's devices, and waits only for its engines."""
        if self._shares_devices and self._thread.is_alive():
            with suppress(Exception):  # A worker that has failed has stopped them already.
                self._call(self._worker.stop_engines())
            self._cancel()
        self._shares_devices = self._is_paused = False

    def close(self) -> None:
        """Stops the worker with its engines and reward processes."""
        self._cancel()
        self._thread.join()

    def _cancel(self) -> None:
        """A second cancellation would interrupt the cleaning up."""
        if not self._is_cancelled:
            self._is_cancelled = True
            with suppress(RuntimeError):  # The loop has ended already.
                self._loop.call_soon_threadsafe(self._task.cancel)

    def _call(self, call: Coroutine[Any, Any, None]) -> None:
        self.check()
        future = asyncio.run_coroutine_threadsafe(call, self._loop)
        while self._thread.is_alive() and not future.done():
            with suppress(Exception):
                future.result(timeout=1)
        self.check()
        future.result(timeout=0)

    def _run(self) -> None:
        with self._runner, suppress(asyncio.CancelledError):
            try:
                self._loop.run_until_complete(self._task)
            except Exception as error:
                self._error = error
