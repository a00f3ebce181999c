# SPDX-License-Identifier: Apache-2.0
"""What an ordinary wrong answer gets, which is the automatic limit reward. If a limit costs less,
the policy learns to stall, and if it costs more, to give up early."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from statistics import median_high
from typing import Any

from yeto.rl.samples import Episode
from yeto.rl.scoring.estimates import Groups, measured, reward_of
from yeto.rl.scoring.limit_reward import (
    FINAL_PENALTY,
    LimitScale,
    has_final_reward,
    limit_scale,
    lowest_reward,
    with_limit_reward,
)
from yeto.rl.scoring.passing import PassRule

_ANSWERS_KEPT = 256  # Of each data source.
_ANSWERS_FOR_DECILE = 32  # With fewer, the lowest decile may be an outlier.
# A line of metrics must fit into one message to the syncer.
_SCALED_SOURCES_MAX = 8
_SOURCE_CHARS_MAX = 40


@dataclass
class _Source:
    """The answers to one data source. It is stored as JSON."""

    rewards: list[float] = field(default_factory=list)  # Of the last that did not pass; at most 0.
    has_passed: bool = False
    highest: float = -math.inf  # Of all answers.
    last_low: float = 0.0  # The last lowest decile of `rewards` that was below `highest`.

    def add(self, group: Sequence[Episode], rule: PassRule) -> None:
        answers = list(filter(has_final_reward, group))
        self.has_passed |= any(map(rule.passes, answers))
        self.highest = max([self.highest, *measured(answers, reward_of)])
        self.rewards = [*self.rewards, *_wrong_rewards(group, rule)][-_ANSWERS_KEPT:]
        if len(self.rewards) >= _ANSWERS_FOR_DECILE:
            self.last_low = self._low_reward()

    def ordinary_reward(self) -> float:
        """Until an answer passes, `rewards` may include right ones, as on a scale from -1 to 0."""
        if not self.rewards:
            return 0.0
        return median_high(self.rewards) if self.has_passed else self._low_reward()

    def _low_reward(self) -> float:
        """Once wrong answers have ceased, a limit must still cost what they did."""
        decile = sorted(self.rewards)[len(self.rewards) // 10]
        return decile if decile < self.highest else min(self.last_low, decile)


class WrongAnswers:
    def __init__(self, saved: Mapping[str, Any] | None = None) -> None:
        """`saved` is an earlier `state()`."""
        self._sources: dict[str, _Source] = defaultdict(_Source)
        self._sources.update({name: _Source(**one) for name, one in (saved or {}).items()})

    def state(self) -> dict[str, Any]:
        return {name: asdict(source) for name, source in self._sources.items()}

    def observe(self, groups: Groups, sources: Sequence[str], rule: PassRule) -> None:
        for group, name in zip(groups, sources, strict=True):
            self._sources[name].add(group, rule)

    def ordinary_rewards(self) -> dict[str, float]:
        """Of each data source that has had a wrong answer."""
        return {name: one.ordinary_reward() for name, one in self._sources.items() if one.rewards}

    def for_heldout(self, sources: Iterable[str]) -> dict[str, float]:
        """Those of these data sources. A single one is the task of a single training source, also
        if its file has another name."""
        names = set(sources)
        known = self.ordinary_rewards()
        if len(names) == len(self._sources) == 1:
            return dict(zip(names, known.values(), strict=False))
        return {name: known[name] for name in names & known.keys()}

    def with_limit_rewards(
        self, groups: Groups, sources: Sequence[str], rule: PassRule, ordinary: Mapping[str, float]
    ) -> tuple[list[list[Episode]], LimitScale]:
        """A data source may mix tasks, so a group's own wrong answers can outvote its `ordinary`
        reward. The scale covers the groups in which they have not."""
        rewarded = []
        following = defaultdict(list)
        for group, name in zip(groups, sources, strict=True):
            of_source = ordinary.get(name, 0.0)
            reward = median_high([of_source, *_wrong_rewards(group, rule)])
            if not self._sources[name].has_passed:
                reward = min(reward, of_source)
            rewarded.append(with_limit_reward(group, reward))
            if reward == of_source:
                following[name].append(rewarded[-1])

        scale = limit_scale(rewarded, min(ordinary.values(), default=0.0))
        scale["sources"] = {}
        for name, _ in Counter(sources).most_common(_SCALED_SOURCES_MAX):
            part = limit_scale(following[name], ordinary.get(name, 0.0))
            part["share"] *= _count_rewarded(following[name]) / max(1, _count_rewarded(rewarded))
            scale["sources"][name[-_SOURCE_CHARS_MAX:]] = part
        return rewarded, scale


def with_provisional_limit_reward(group: Sequence[Episode], rule: PassRule) -> list[Episode]:
    """For a worker, which knows only this group. The buffer's filter needs to see which rewards
    are equal, and the trainer then sets the final ones."""
    wrong = _wrong_rewards(group, rule.for_groups([group]))
    return with_limit_reward(group, median_high(wrong or [0.0]))


def _wrong_rewards(group: Sequence[Episode], rule: PassRule) -> list[float]:
    """An episode that ends with a penalty is wrong, even if its earlier steps let it pass."""
    answers = filter(has_final_reward, group)
    wrong = [one for one in answers if FINAL_PENALTY in one.components or not rule.passes(one)]
    return [lowest_reward([[one]]) for one in wrong]


def _count_rewarded(groups: Groups) -> int:
    return sum(one.reward is not None for group in groups for one in group)
