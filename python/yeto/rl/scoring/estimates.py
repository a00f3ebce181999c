# SPDX-License-Identifier: Apache-2.0
"""Means over all prompts, although some prompts are drawn less often than others.

This is the difference estimator of survey sampling (Särndal, Swensson and Wretman 1992, 6.3). A
prompt counts with its earlier result. If it was drawn, with probability p, its change since then
counts 1 / p times. The mean is then that of uniform drawing, also when the policy collapses."""

import math
from collections.abc import Callable, Sequence
from statistics import fmean, stdev

from yeto._core import t_quantile
from yeto.rl.samples import Episode

Groups = Sequence[Sequence[Episode]]
Measure = Callable[[Episode], float | None]  # None where it does not apply.


class RareGroup(list[Episode]):
    """The episodes of a prompt that is drawn with a `probability` below 1; none if it was not."""

    def __init__(
        self, episodes: Sequence[Episode], earlier: Sequence[Episode], probability: float
    ) -> None:
        super().__init__(episodes)
        self.earlier = earlier
        self.probability = probability


def measured(episodes: Sequence[Episode], measure: Measure) -> list[float]:
    """The values of the episodes that have a reward."""
    values = (measure(episode) for episode in episodes if episode.reward is not None)
    return [value for value in values if value is not None]


def reward_of(episode: Episode) -> float | None:
    return episode.reward


class Estimate:
    """Of the mean of `measure`. Its figures are None if there are too few values."""

    def __init__(
        self, groups: Groups, measure: Measure, of_group: Callable[[list[float]], float] = fmean
    ) -> None:
        self._means: list[float] = []  # One per prompt.
        self._sizes: list[int] = []
        self._values: list[float] = []
        for group in groups:
            values = measured(group, measure)
            self._values += values
            if isinstance(group, RareGroup) and (earlier := measured(group.earlier, measure)):
                change = of_group(values) - of_group(earlier) if values else 0.0
                self._means.append(of_group(earlier) + change / group.probability)
                self._sizes.append(len(earlier))
                self._values += earlier
            elif values:
                self._means.append(of_group(values))
                self._sizes.append(len(values))

    def over_prompts(self) -> float | None:
        return self._in_range(fmean(self._means)) if self._means else None

    def over_episodes(self) -> float | None:
        return self._in_range(fmean(self._means, self._sizes)) if self._means else None

    def interval(self, unknown_share: float) -> list[float] | None:
        """The two ends of a 95 % interval. Episodes without a value widen it: they may all have
        been the best, or all the worst or 0."""
        mean = self.over_prompts()
        prompts = len(self._means)
        if mean is None or prompts < 2 or not all(map(math.isfinite, self._means)):
            return None
        # The means of a few prompts may agree by chance.
        standard_error = max(
            stdev(self._means) / math.sqrt(prompts),
            stdev(self._values) / math.sqrt(len(self._values)),
        )
        margin = t_quantile(prompts - 1) * standard_error
        low = self._in_range(mean - margin)
        high = self._in_range(mean + margin)
        return [
            low + unknown_share * (min(0.0, *self._values) - low),
            high + unknown_share * (max(self._values) - high),
        ]

    def _in_range(self, estimate: float) -> float:
        return float(min(max(estimate, min(self._values)), max(self._values)))
