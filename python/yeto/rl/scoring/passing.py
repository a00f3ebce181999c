# SPDX-License-Identifier: Apache-2.0
"""Whether a response is correct. The total reward cannot tell: it may pay for a format alone."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from yeto.learner.options import Options
from yeto.rl.rewards import ENVIRONMENT, component_names
from yeto.rl.rewards.conventions import short_name
from yeto.rl.samples import Episode
from yeto.rl.scoring.estimates import Groups

DEFAULT_THRESHOLD = 1.0
_DECLINE_MIN = 0.05  # Of the earlier pass rate.


@dataclass(frozen=True)
class PassRule:
    """An episode passes if the first of `functions` that applies gives `threshold` or more."""

    functions: Sequence[str] = ()
    threshold: float = DEFAULT_THRESHOLD

    @staticmethod
    def of(options: Options) -> "PassRule":
        names = component_names(list(map(short_name, options.reward_function or ())))
        given = options.rl_pass_threshold
        return PassRule(names, DEFAULT_THRESHOLD if given is None else given)

    def for_groups(self, groups: Groups) -> "PassRule":
        """With the episodes' own reward first. Where only some episodes have their own, and all of
        those are truncated, it is just --rl-limit-reward, and comes last."""
        episodes = [one for group in groups for one in group if one.reward is not None]
        own = [one for one in episodes if ENVIRONMENT in one.components]
        if not own:
            return self
        if len(own) == len(episodes) or not all(one.is_truncated for one in own):
            return replace(self, functions=[ENVIRONMENT, *self.functions])
        return replace(self, functions=[*self.functions, ENVIRONMENT])

    @property
    def function(self) -> str | None:
        return self.functions[0] if self.functions else None

    def score(self, episode: Episode) -> float | None:
        scores = episode.components
        return next((scores[name] for name in self.functions if name in scores), None)

    def passes(self, episode: Episode) -> bool | None:
        """None if no function applies, as with a teacher alone."""
        score = self.score(episode)
        return None if score is None else score >= self.threshold


class PassRate(NamedTuple):
    value: float
    standard_error: float


def decline_warnings(before: PassRate, now: PassRate, is_final: bool) -> list[str]:
    """A rate during the run is looked at many times, so it must fall further than the final one."""
    noise = math.hypot(before.standard_error, now.standard_error)
    margin = max((2 if is_final else 3) * noise, _DECLINE_MIN * before.value)
    if before.value - now.value <= margin:
        return []
    return [
        f"the pass rate fell from {before.value:.0%} to {now.value:.0%}; if the reward rose, it "
        "pays for something else, such as giving up: check --rl-limit-reward and --reward-weights"
    ]
