# SPDX-License-Identifier: Apache-2.0
"""What the rounds so far say about the policy's correct answers."""

import math
from dataclasses import dataclass, field

from yeto.rl.scoring.estimates import Groups
from yeto.rl.scoring.passing import PassRate, PassRule, decline_warnings
from yeto.rl.scoring.round_statistics import reward_trend, with_round


@dataclass
class PassHistory:
    """It is stored as JSON."""

    rates: list[float] = field(default_factory=list)  # Of the first and the last rounds.
    function: str | None = None  # That judged the last round.
    highest_right: float = -math.inf  # The highest reward of an episode that passed,
    highest_wrong: float = -math.inf  # and of one that did not.

    def add_round(self, groups: Groups, rule: PassRule, rate: float) -> None:
        self.rates = with_round(self.rates, rate)
        self.function = rule.function
        for episode in (one for group in groups for one in group):
            passes = rule.passes(episode)
            if episode.reward is None or passes is None:
                continue
            if passes:
                self.highest_right = max(self.highest_right, episode.reward)
            else:
                self.highest_wrong = max(self.highest_wrong, episode.reward)

    def warnings(self) -> list[str]:
        if not (trend := reward_trend(self.rates)):
            return []
        first, last = (PassRate(part["reward"], part["standard_error"]) for part in trend.values())
        return decline_warnings(first, last, is_final=False)

    def is_solved(self, reward: float, is_filtered: bool) -> bool:
        """Whether the newest groups, with this mean reward, are as good as any correct answer.
        Those that the buffer has filtered are in no round, so only their reward is known."""
        if self.highest_right == -math.inf or not _reaches(reward, self.highest_right):
            return False
        return not _reaches(self.highest_wrong, reward) if is_filtered else self.rates[-1] == 1

    def describe(self) -> str:
        """A clause about the last round, if it was judged."""
        if not self.rates:
            return ""
        return f"; {self.rates[-1]:.0%} of the last round's responses passed by {self.function}"


def _reaches(reward: float, goal: float) -> bool:
    return reward > goal or math.isclose(reward, goal, rel_tol=1e-6)
