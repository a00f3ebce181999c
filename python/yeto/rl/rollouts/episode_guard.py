# SPDX-License-Identifier: Apache-2.0
"""Settles the episodes whose outcome an agent cannot tell by itself."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TypeVar

from yeto.learner.process.outage import Backoff
from yeto.rl.rollouts.outage import OutageGuard
from yeto.rl.samples import Episode

GAVE_UP_IN_PAUSE = (
    "the agent stopped waiting for a reply that was late because the engines were paused; "
    "remove the agent's own deadline, and use --rl-episode-timeout"
)
_REPLAYS_MAX = 8
_Start = TypeVar("_Start")


class EpisodeGuard(OutageGuard[_Start, Episode]):
    """An episode that failed with GAVE_UP_IN_PAUSE is played again.

    One that has the finish "time" and an error hung in its environment after a reply. If the
    environment works for another episode, the policy's action caused that, and the error goes."""

    def __init__(self, play: Callable[[list[_Start]], Awaitable[list[Episode]]]) -> None:
        super().__init__("the agent or environment", self._play_through_pauses, costly=True)
        self._play = play

    async def run(self, items: list[_Start], has_trained: bool) -> list[Episode]:
        episodes = await super().run(items, has_trained)
        errors = self._errors(items, episodes)
        if not any(map(_has_hung, episodes)):
            return episodes
        works = bool(self._succeeded)
        if works and not Backoff().timeout:  # Otherwise it has been tested and waited for.
            works = not await self._fails_too(errors)
        return [_settled(one, works) if _has_hung(one) else one for one in episodes]

    def _should_probe(self, results: list[Episode]) -> bool:
        return any(map(_has_hung, results))

    async def _play_through_pauses(self, starts: list[_Start]) -> list[Episode]:
        episodes = await self._play(starts)
        for _ in range(_REPLAYS_MAX):
            places = [at for at, one in enumerate(episodes) if one.error == GAVE_UP_IN_PAUSE]
            if not places:
                break
            replayed = await self._play([starts[at] for at in places])
            for at, episode in zip(places, replayed, strict=True):
                episodes[at] = episode
        return episodes


def _has_hung(episode: Episode) -> bool:
    return episode.finish == "time" and bool(episode.error)


def _settled(episode: Episode, environment_works: bool) -> Episode:
    if environment_works:
        return replace(episode, error="")
    return Episode(episode.samples, "error", error=episode.error, refusals=episode.refusals)
