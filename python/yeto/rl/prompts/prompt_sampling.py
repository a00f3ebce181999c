# SPDX-License-Identifier: Apache-2.0
"""Adaptive prompt sampling: a prompt whose groups keep having no variance is drawn less often, as
in GRESO (Zheng et al. 2025). The order of the prompts stays the same, and some of its positions are
passed over."""

import math
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import chain
from statistics import fmean
from typing import Any, NamedTuple

from yeto._core.rl_buffer import has_variance
from yeto.rl.samples import Episode, Group
from yeto.rl.scoring.estimates import RareGroup, measured
from yeto.rl.scoring.passing import PassRule

# The probability of a prompt from so many groups in a row without variance on. Unsolved prompts
# get more patience, because their rare successes teach the most.
_SOLVED = {0: 1.0, 1: 0.5, 2: 0.1, 3: 0.05}
_UNSOLVED = {0: 1.0, 8: 0.5, 12: 0.25}
# When so many solved prompts in a row have lost this share of their score, the policy is getting
# worse. All prompts then return, so that training and scores follow it.
_RELAPSES_MAX = 3
_RELAPSE_SHARE = 0.25


class _Streak(NamedTuple):
    """A prompt's groups without variance. It is stored as JSON."""

    length: int
    probability: float
    is_solved: bool
    last_group: Sequence[tuple[str, float | None, Mapping[str, float]]]  # Without tokens.

    def episodes(self) -> list[Episode]:
        return [Episode([], *result) for result in self.last_group]


class PromptSampler:
    def __init__(self, row_at: Callable[[int], int], seed: int, saved: Mapping[str, Any]) -> None:
        """`row_at` gives the data row of a position. `saved` is an earlier `state()`, or empty."""
        self._row_at = lru_cache(1 << 16)(row_at)  # It may read images.
        self._seed = seed
        self._relapses: int = saved.get("relapses", 0)
        self._full_score: float = saved.get("full_score", -math.inf)
        self._streaks = {row: _Streak(*streak) for row, streak in saved.get("streaks", ())}
        # The positions that chance decides and no round has counted, with their streak back then.
        self._rare = {position: _Streak(*streak) for position, streak in saved.get("rare", ())}

    def state(self) -> dict[str, Any]:
        return {
            "streaks": list(self._streaks.items()),
            "rare": list(self._rare.items()),
            "relapses": self._relapses,
            "full_score": self._full_score,
        }

    def observe(self, groups: Sequence[Group], metric: str, rule: PassRule) -> None:
        """Takes all groups of a round. `metric` is --rl-filter-metric, or empty. A prompt counts as
        solved if it has the run's highest score, and passes."""
        scores = [
            measured(group.episodes, lambda one: one.components.get(metric, one.reward))
            for group in groups
        ]
        lowest = min(chain(*scores))
        if (highest := max(chain(*scores))) > self._full_score:
            self._full_score = highest
            self._streaks = {row: one for row, one in self._streaks.items() if not one.is_solved}
        for group, own in zip(groups, scores, strict=True):
            row = self._row_at(group.position)
            if own:
                self._watch_for_relapse(row, fmean(own), lowest)
            if has_variance(group, metric):
                self._streaks.pop(row, None)
            elif len(own) == len(group.episodes):
                passes = all(map(rule.passes, group.episodes))
                self._extend_streak(row, group, is_solved=passes and own[0] == self._full_score)

    def _watch_for_relapse(self, row: int, score: float, lowest: float) -> None:
        streak = self._streaks.get(row)
        if streak is None or not streak.is_solved:
            return
        has_relapsed = self._full_score - score > _RELAPSE_SHARE * (self._full_score - lowest)
        self._relapses = self._relapses + 1 if has_relapsed else 0
        if self._relapses == _RELAPSES_MAX:
            self._streaks.clear()
            self._relapses = 0

    def _extend_streak(self, row: int, group: Group, is_solved: bool) -> None:
        before = self._streaks.get(row)
        length = before.length + 1 if before and before.is_solved == is_solved else 1
        steps = _SOLVED if is_solved else _UNSOLVED
        probability = min(value for start, value in steps.items() if length >= start)
        results = [(one.finish, one.reward, one.components) for one in group.episodes]
        self._streaks[row] = _Streak(
            length, probability, is_solved, results if probability < 1 else ()
        )

    def plan(self, first: int, stride: int, draws: int) -> None:
        """Decides the positions from `first` on, until `draws` of them are drawn."""
        self._rare = {at: streak for at, streak in self._rare.items() if at < first}
        position = first
        while draws > 0:
            streak = self._streaks.get(self._row_at(position))
            if streak and streak.probability < 1:
                self._rare[position] = streak
            if self._is_drawn(position):
                draws -= 1
            position += stride

    def forget_draws(self) -> None:
        self._rare = {}

    def undrawn(self) -> set[int]:
        return {position for position in self._rare if not self._is_drawn(position)}

    def account_for(self, groups: Iterable[Group]) -> list[Group]:
        """The groups of a round, and an empty one for each position that it has passed over."""
        accounted = list(groups)
        last = max(group.position for group in accounted)
        accounted += [Group(position, []) for position in sorted(self.undrawn()) if position < last]
        for index, group in enumerate(accounted):
            if streak := self._rare.pop(group.position, None):
                episodes = RareGroup(group.episodes, streak.episodes(), streak.probability)
                accounted[index] = Group(group.position, episodes, group.lost_attempts)
        return accounted

    def _is_drawn(self, position: int) -> bool:
        if position not in self._rare:
            return True
        chance = random.Random(f"draw {self._seed} {position}").random()
        return chance < self._rare[position].probability
