# SPDX-License-Identifier: Apache-2.0
"""--rl-limit-reward auto: not answering must not pay better than a wrong answer. `wrong_answers.py`
finds what an ordinary one gets.

A worker applies this to one group. A round or an evaluation applies it again, with all that the
run knows by then."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from statistics import fmean
from typing import NotRequired, TypedDict

from yeto.rl.rewards import AUTO_LIMIT_REWARD, ENVIRONMENT
from yeto.rl.samples import Episode

# The reward of an environment's last step, if it is negative and earlier steps make up for some.
FINAL_PENALTY = f"{ENVIRONMENT}/final_penalty"


class LimitScale(TypedDict):
    """How a mean reward depends on the limit reward. It is stored as JSON."""

    lowest: float  # The lowest limit reward at that time.
    share: float  # Of the episodes that got the limit reward.
    earned: float  # Their mean reward without it.
    sources: NotRequired[dict[str, "LimitScale"]]  # If each has a limit reward of its own.


def limit_scale(groups: Iterable[Sequence[Episode]], lowest: float) -> LimitScale:
    rewarded = [(one.reward, one) for group in groups for one in group if one.reward is not None]
    earned = [
        reward - episode.components[AUTO_LIMIT_REWARD]
        for reward, episode in rewarded
        if AUTO_LIMIT_REWARD in episode.components
    ]
    if not earned:
        return LimitScale(lowest=lowest, share=0.0, earned=0.0)
    return LimitScale(lowest=lowest, share=len(earned) / len(rewarded), earned=fmean(earned))


def rescaled(reward: float, then: LimitScale | None, now: LimitScale | None) -> float:
    """An earlier mean reward, as it would be with the limit reward of `now`. A policy that only
    stalled would otherwise look better than all that have found out what an answer costs."""
    if then is None or now is None:
        return reward
    if "sources" in then:
        for name, part in then["sources"].items():
            reward = rescaled(reward, part, now.get("sources", {}).get(name))
        return reward
    change = _limited(then["earned"], now["lowest"]) - _limited(then["earned"], then["lowest"])
    return reward + then["share"] * change


def scale_after_rescaling(then: LimitScale, now: LimitScale) -> LimitScale:
    """The scale of what `rescaled` returns."""
    scale: LimitScale = {**then, "lowest": now["lowest"]}
    if "sources" in then:
        scale["sources"] = {
            name: scale_after_rescaling(part, now.get("sources", {}).get(name, part))
            for name, part in then["sources"].items()
        }
    return scale


def has_final_reward(episode: Episode) -> bool:
    return episode.reward is not None and AUTO_LIMIT_REWARD not in episode.components


def lowest_reward(groups: Iterable[Sequence[Episode]]) -> float:
    """The lowest reward of episodes that got a final one: in total, from the environment, or
    from its last step. It is at most 0."""
    so_far = 0.0
    for group in groups:
        for episode in group:
            if has_final_reward(episode):
                parts = [episode.components.get(name, 0.0) for name in (ENVIRONMENT, FINAL_PENALTY)]
                so_far = min(so_far, episode.reward or 0.0, *parts)
    return so_far


def with_limit_reward(episodes: Sequence[Episode], lowest: float) -> list[Episode]:
    """Adds `lowest` to each episode without a final reward, but takes none below `lowest`: one
    that has paid for its steps is not punished twice."""
    return [_with_limit_reward(episode, lowest) for episode in episodes]


def _limited(earned: float, lowest: float) -> float:
    return max(earned + lowest, min(earned, lowest))


def _with_limit_reward(episode: Episode, lowest: float) -> Episode:
    added_before = episode.components.get(AUTO_LIMIT_REWARD)
    if added_before is None or episode.reward is None:
        return episode
    earned = episode.reward - added_before
    reward = _limited(earned, lowest)
    changed = {
        ENVIRONMENT: episode.components[ENVIRONMENT] + reward - episode.reward,
        AUTO_LIMIT_REWARD: reward - earned,
    }
    return replace(episode, reward=reward, components={**episode.components, **changed})
