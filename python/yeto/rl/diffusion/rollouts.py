# SPDX-License-Identifier: Apache-2.0
"""Draws the images of a prompt with the current weights, and scores them."""

import asyncio
import base64
import io
import weakref
from collections import deque
from contextlib import AsyncExitStack, closing
from pathlib import Path

import torch
from PIL.Image import Image

from yeto.errors import YetoError
from yeto.learner.evaluation.evaluator import ask_to_finish
from yeto.learner.heartbeat import report_progress
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.rl.diffusion.data import Group, Rollout
from yeto.rl.rewards import open_rewards
from yeto.rl.rewards.conventions import PNG_FRAMES
from yeto.rl.samples import Episode, Prompt
from yeto.rl.user.user_packages import prepare_island_rewards
from yeto.tasks.diffusion.cache import seed_of
from yeto.tasks.diffusion.encodings import Tensors
from yeto.tasks.diffusion.sampling import Sampler, Shot

_SAMPLED_TOKENS = 4096  # Small images are drawn together up to this size.
_POLL_SECONDS = 1.0
_RECENT_IMAGES = 64  # Of which --reward-max-failures is a share.


class Scorer:
    """The reward functions, in worker processes that end with this one. Raises YetoError."""

    def __init__(self, options: Options) -> None:
        prepare_island_rewards(options)
        self._loop = loop = asyncio.new_event_loop()
        workers = AsyncExitStack()
        opening = workers.enter_async_context(open_rewards(options, None))
        self._rewards = loop.run_until_complete(opening)
        weakref.finalize(self, _close, loop, workers)

    def __call__(self, prompt: Prompt, clips: list[list[Image]]) -> list[Episode]:
        episodes = [Episode([], "stop", metadata={PNG_FRAMES: [*map(_png, one)]}) for one in clips]
        scoring = self._loop.create_task(self._rewards.score(prompt, episodes))
        while not scoring.done():  # Each call has its own time limit.
            self._loop.run_until_complete(asyncio.wait([scoring], timeout=_POLL_SECONDS))
            report_progress()
        return scoring.result()


def _close(loop: asyncio.AbstractEventLoop, workers: AsyncExitStack) -> None:
    with closing(loop):
        loop.run_until_complete(workers.aclose())


def _png(image: Image) -> str:
    file = io.BytesIO()
    image.save(file, "PNG", compress_level=0)
    return base64.b64encode(file.getvalue()).decode()


def roll_out(
    group: Group, text: Tensors, sampler: Sampler, shot: Shot, scorer: Scorer, image_tokens: int
) -> Rollout:
    seeds = [seed_of(group.seed, number) for number in range(group.images)]
    together, clips = max(1, _SAMPLED_TOKENS // image_tokens), []
    with sampler.recorded_latents() as latents:
        for first in range(0, len(seeds), together):
            clips += sampler.clips(text, shot, seeds[first : first + together], report_progress)
    episodes = scorer(group.prompt, clips)
    error = next((one.error for one in episodes if one.error), "")
    return Rollout(torch.cat(latents), list(map(_scores, episodes)), error)


def _scores(episode: Episode) -> dict[str, float]:
    if episode.reward is None:
        return {}
    parts = episode.components if len(episode.components) > 1 else {}
    return {"reward": episode.reward} | {f"reward/{name}": one for name, one in parts.items()}


class RewardWatch:
    """Stops a run that pays for images and learns nothing from them."""

    def __init__(self, options: Options, step_groups: int) -> None:
        self._options = options
        self._failed: deque[bool] = deque(maxlen=_RECENT_IMAGES)
        self._equal, self._equal_max = 0, options.rl_no_variance_rounds * step_groups
        self._has_learned = False

    def see(self, rollout: Rollout) -> None:
        """Raises YetoError."""
        self._count_failures(rollout)
        if len(set(rollout.rewards) - {None}) > 1:
            self._equal, self._has_learned = 0, True
            return
        self._equal += 1
        if self._equal != self._equal_max:
            return
        what = f"all images of a prompt got the same reward, for {self._equal} prompts in a row"
        if not (self._has_learned and self._options.run_dir):
            hint = "use a reward that tells these images apart, or raise --rl-no-variance-rounds"
            raise YetoError("E_DATA", what, hint=hint)
        log.info(f"stopping early: {what}")
        ask_to_finish(Path(self._options.run_dir), what)

    def _count_failures(self, rollout: Rollout) -> None:
        if rollout.error and not any(self._failed):
            log.warning(f"an image got no reward, and is not trained: {rollout.error}")
        self._failed.extend(one is None for one in rollout.rewards)
        if sum(self._failed) > self._options.reward_max_failures * _RECENT_IMAGES:
            count = f"{sum(self._failed)} of the last {len(self._failed)} images"
            hint = "fix the reward function and start a new run, or raise --reward-max-failures"
            raise YetoError("E_DATA", f"{count} got no reward: {rollout.error}", hint=hint)
