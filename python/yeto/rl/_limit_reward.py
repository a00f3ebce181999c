# SPDX-License-Identifier: Apache-2.0
"""--rl-limit-reward auto: not answering must not pay better than the worst answer.

A worker applies this to one group. A round or an evaluation applies it again, with all that the
run knows by then."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from statistics import fmean
from typing import TypedDict

from yeto.rl.rewards import _AUTO_LIMIT_REWARD, ENVIRONMENT
from yeto.rl.samples import Episode

# The reward of an environment's last step, if it is negative and earlier steps make up for some.
FINAL_PENALTY = f"{ENVIRONMENT}/final_penalty"


class LimitScale(TypedDict):
    """How a mean reward depends on the limit reward. It is stored as JSON."""

    lowest: float  # The run's lowest reward at that time.
    share: float  # Of the episodes that got the limit reward.
    earned: float  # Their mean reward without it.


def limit_scale(groups: Iterable[Sequence[Episode]], lowest: float) -> LimitScale:
    rewarded = [(one.reward, one) for group in groups for one in group if one.reward is not None]
    earned = [
        reward - episode.components[_AUTO_LIMIT_REWARD]
        for reward, episode in rewarded
        if _AUTO_LIMIT_REWARD in episode.components
    ]
    if not earned:
        return LimitScale(lowest=lowest, share=0.0, earned=0.0)
    return LimitScale(lowest=lowest, share=len(earned) / len(rewarded), earned=fmean(earned))


def rescaled(reward: float, then: LimitScale | None, now: LimitScale | None) -> float:
    """An earlier mean reward, as it would be with the limit reward of `now`. A policy that only
    stalled would otherwise look better than all that have found out what an answer costs."""
    if then is None or now is None:
        return reward
    change = _limited(then["earned"], now["lowest"]) - _limited(then["earned"], then["lowest"])
    return reward + then["share"] * change


def lowest_reward(groups: Iterable[Sequence[Episode]], so_far: float = 0.0) -> float:
    """The lowest reward of episodes that got a final one: in total, from the environment, or
    from its last step."""
    for group in groups:
        for episode in group:
            if episode.reward is not None and _AUTO_LIMIT_REWARD not in episode.components:
                parts = [episode.components.get(name, 0.0) for name in (ENVIRONMENT, FINAL_PENALTY)]
                so_far = min(so_far, episode.reward, *parts)
    return so_far


def with_limit_reward(episodes: Sequence[Episode], lowest: float) -> list[Episode]:
    """Adds `lowest` to each episode without a final reward, but takes none below `lowest`: one
    that has paid for its steps is not punished twice."""
    return [_with_limit_reward(episode, lowest) for episode in episodes]


def _limited(earned: float, lowest: float) -> float:
    return max(earned + lowest, min(earned, lowest))


def _with_limit_reward(episode: Episode, lowest: float) -> Episode:
    added_before = episode.components.get(_AUTO_LIMIT_REWARD)
    if added_before is None or episode.reward is None:
        return episode
    earned = episode.reward - added_before
    reward = _limited(earned, lowest)
    changed = {
        ENVIRONMENT: episode.components[ENVIRONMENT] + reward - episode.reward,
        _AUTO_LIMIT_REWARD: reward - earned,
    }
    return replace(episode, reward=reward, components={**episode.components, **changed})
