# SPDX-License-Identifier: Apache-2.0
"""The teacher of on-policy distillation: servers of a frozen model that score the student's tokens.
A rollout worker stores the scores with each sample. See docs/rl/distillation.md."""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np

from yeto.engines import Pool, open_pool
from yeto.engines.server import Refusal
from yeto.engines.settings import ModelFacts, Settings
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder, open_base, stored_format
from yeto.learner.checks.capabilities import require
from yeto.learner.options import Options
from yeto.rl.ports import Policy, Store
from yeto.rl.samples import Episode, Sample
from yeto.rl.stores import run_store
from yeto.rl.teacher.teacher_queue import QueueClient

TEACHER_KL = "teacher/kl"  # The component with an episode's mean of log π - log π_teacher.


def find_teacher(options: Options, fetch_weights: bool = True) -> BaseFolder:
    """The teacher's files. One at --teacher-url needs no weights from the Hub."""
    assert options.teacher is not None
    if options.teacher_revision and Path(options.teacher).is_dir():
        what = "--teacher-revision cannot be used when --teacher is a local folder"
        raise YetoError("E_CONFLICT", what, hint="remove --teacher-revision")
    try:
        teacher = open_base(
            options.teacher,
            fetch_weights=fetch_weights and not options.teacher_url,
            code=options.trust_remote_code,
            revision=options.teacher_revision,
        )
        if not options.teacher_url:
            require("quantized", options, {"model.weight_format": stored_format(teacher)})
        return teacher
    except YetoError as error:
        where = "" if error.where == "--model" else error.where
        raise YetoError(error.code, f"--teacher: {error.what}", where, error.hint) from error


def evaluates_kl(options: Options) -> bool:
    """Held-out responses estimate the KL only if they are drawn from the policy itself."""
    is_plain = options.rl_eval_temperature in (None, 1) and options.rl_eval_top_p in (None, 1)
    return is_plain and not options.rl_eval_top_k


def teacher_store(options: Options) -> Store:
    folder = Path(options.run_dir or options.out_dir)
    return run_store(options.rl_store, folder, options.run_id).child("teacher")


def island_options(options: Options, device: str, gpus: int) -> Options:
    """For --teacher-island, where one server has all devices."""
    return replace(
        options,
        device=device,
        rollout_num_gpus_per_engine=gpus,
        rollout_memory_fraction=None,
        rollout_url=None,
    )


def teacher_settings(options: Options, folder: Path) -> Settings:
    own = replace(
        options,
        tuning="full",  # It gets no adapters.
        rl_elastic=False,
        rollout_url=options.teacher_url,
        # vLLM and SGLang score a sequence by generating one more token.
        rollout_max_response_len=options.rollout_max_response_len + 1,
    )
    shared = options.rl_placement == "colocated" and not (
        options.teacher_url or options.teacher_island
    )
    return Settings(own, folder.absolute(), ModelFacts.read(folder), 1, shared, is_teacher=True)


class BaseTeacher(ABC):
    """What a rollout worker uses. The defaults are for a teacher on other devices."""

    neighbor: Settings | None = None  # Of servers for which the engines must leave memory.

    def __init__(self, options: Options) -> None:
        self._options = options
        self._scored_at = 0.0

    @abstractmethod
    async def score_ids(self, ids: list[int]) -> list[float]:
        """As `Pool.score`."""

    def note(self) -> str:
        """A short state for the status; empty if all is well."""
        return ""

    def outage(self) -> str:
        """Likewise, for a wait that must not count as work."""
        return ""

    def scored_at(self) -> float:
        """When a request last succeeded, by `time.monotonic`."""
        return self._scored_at

    async def wake(self) -> None:
        return

    async def sleep(self) -> None:
        return

    async def stop(self) -> None:
        return

    async def score(self, episodes: Sequence[Episode]) -> list[Episode]:
        """Adds the teacher's log-probs to those that have not failed. In a run without rewards,
        minus the KL is reported as the reward. Raises YetoError if the servers fail for good."""
        async with asyncio.TaskGroup() as tasks:
            scored = [tasks.create_task(self._score_episode(one)) for one in episodes]
        return [task.result() for task in scored]

    async def _score_episode(self, episode: Episode) -> Episode:
        if episode.error or not episode.generated_tokens:
            return episode
        samples, total = [], 0.0
        for sample in episode.samples:
            try:
                scores = await self._logprobs(sample)
            except Refusal as error:
                return replace(episode, reward=None, error=f"the teacher {error}")
            samples.append(replace(sample, teacher_logprobs=scores))
            total += float((sample.logprobs - scores)[sample.loss_mask].sum())
        kl = total / episode.generated_tokens
        reward = -kl if self._options.is_teacher_only else episode.reward
        components = {**episode.components, TEACHER_KL: kl}
        return replace(episode, samples=samples, reward=reward, components=components)

    async def _logprobs(self, sample: Sample) -> np.ndarray:
        scores, generated = np.zeros(len(sample.ids), np.float32), np.flatnonzero(sample.loss_mask)
        if len(generated):
            found = await self.score_ids(sample.ids[: generated[-1] + 1].tolist())
            scores[generated] = np.array(found)[generated - 1]
            self._scored_at = time.monotonic()
        if not np.isfinite(scores).all():
            raise Refusal("returned a log-prob that is NaN or infinite")
        return scores


class Teacher(BaseTeacher):
    """Servers on this island, or at --teacher-url."""

    def __init__(self, pool: Pool, settings: Settings) -> None:
        super().__init__(settings.options)
        self.pool, self.settings = pool, settings
        self.neighbor = None if settings.options.teacher_url else settings
        self._requests = asyncio.Semaphore(pool.concurrency)
        self._is_awake = False

    async def score_ids(self, ids: list[int]) -> list[float]:
        async with self._requests:
            return await self.pool.score(ids)

    def note(self) -> str:
        return self.pool.note

    async def wake(self) -> None:
        """An engine on the same GPUs must start after this, since both measure the free memory."""
        if not self._is_awake:
            await self.pool.activate(Policy(self.settings.base, 0, is_adapter=False))
            await self.pool.until_started()
            self._is_awake = True

    async def sleep(self) -> None:
        if self.settings.shares_devices:
            self._is_awake = False
            await self.pool.sleep()

    async def stop(self) -> None:
        await self.pool.resize(0)


class IslandTeacher(BaseTeacher):
    """The server on --teacher-island."""

    def __init__(self, options: Options) -> None:
        super().__init__(options)
        self.queue = QueueClient(teacher_store(options), f"island-{options.seat or 0}")

    async def score_ids(self, ids: list[int]) -> list[float]:
        return await self.queue.score(ids)

    def outage(self) -> str:
        return "waiting for the teacher's island" if self.queue.is_overdue else ""


@asynccontextmanager
async def open_teacher(
    options: Options, scratch: Path, devices: Sequence[int]
) -> AsyncIterator[BaseTeacher | None]:
    """Starts a server beside each engine on `devices`, unless the teacher runs elsewhere."""
    if not options.teacher:
        yield None
        return
    if options.teacher_island:
        remote = IslandTeacher(options)
        async with asyncio.TaskGroup() as tasks:
            polling = tasks.create_task(remote.queue.run())
            yield remote
            polling.cancel()
        return
    settings = teacher_settings(options, (await asyncio.to_thread(find_teacher, options)).path)
    async with open_pool(settings, scratch / "teacher", devices) as pool:
        teacher = Teacher(pool, settings)
        if not (settings.sleeps or settings.on_cpu):  # The engines start at once then.
            await teacher.wake()
        yield teacher
