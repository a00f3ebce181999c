# SPDX-License-Identifier: Apache-2.0
"""The trainer's account of all episodes. Every round comes through here, together with the groups
that the buffer has rejected, so no score depends on what is trained."""

import gzip
import json
from dataclasses import dataclass, replace

from yeto.learner.options import Options
from yeto.rl._limit_reward import limit_scale, lowest_reward, with_limit_reward
from yeto.rl._prompt_sampling import PromptSampler
from yeto.rl.algorithms import AlgorithmSpec
from yeto.rl.buffer import BufferReader
from yeto.rl.prompts import Prompts
from yeto.rl.round_statistics import RoundStatistics, round_statistics
from yeto.rl.samples import Group

LEDGER_FILE = "ledger.json.gz"  # In a cut.
# Enough positions are decided for this many rounds like the last. Those beyond are all drawn.
_ROUNDS_PLANNED = 4


@dataclass(frozen=True)
class Round:
    groups: list[Group]  # Those to train.
    statistics: RoundStatistics


def samples_adaptively(options: Options, spec: AlgorithmSpec) -> bool:
    if options.rl_prompt_sampling is not None:
        return bool(options.rl_prompt_sampling == "adaptive")
    learns_from_equal_rewards = bool(spec.teacher_coef) or not spec.compares_in_groups
    return options.recipe_has("RlAdaptivePrompts") and not learns_from_equal_rewards


class EpisodeLedger:
    def __init__(
        self,
        options: Options,
        spec: AlgorithmSpec,
        prompts: Prompts,
        buffer: BufferReader,
        state: bytes | None,
    ) -> None:
        """`state` is from the same cut as the buffer's, which must not have been polled yet."""
        saved = json.loads(gzip.decompress(state)) if state else {}
        self.lowest_reward: float = saved.get("lowest_reward", 0.0)
        self._options = options
        self._prompts = prompts
        self._buffer = buffer
        self._is_adaptive = samples_adaptively(options, spec)
        self._sampler = PromptSampler(prompts._usable_row_at, options.seed, saved)
        buffer._set_undrawn(self._sampler.undrawn())

    def state(self) -> bytes:
        saved = {"lowest_reward": self.lowest_reward, **self._sampler.state()}
        return gzip.compress(json.dumps(saved).encode(), compresslevel=1, mtime=0)

    def take(self, version: int) -> Round | None:
        """The round that trains the policy of `version`, if it is complete."""
        with self._buffer._taking() as (trained, rejected):
            if not trained:
                return None
            groups = self._with_limit_rewards([*trained, *rejected])
            trained = groups[: len(trained)]
            groups.sort(key=lambda group: group.position)
            accounted = self._sampler.account_for(groups)
            if self._is_adaptive:
                self._plan_draws(groups)
        sources = [self._prompts._source_at(group.position) for group in accounted]
        dropped = self._buffer.status().failed_share
        statistics = round_statistics(accounted, version, sources, dropped, trained)
        scale = limit_scale((group.episodes for group in groups), self.lowest_reward)
        return Round(trained, replace(statistics, limit_scale=scale))

    def _with_limit_rewards(self, groups: list[Group]) -> list[Group]:
        self.lowest_reward = lowest_reward((one.episodes for one in groups), self.lowest_reward)
        return [
            replace(group, episodes=with_limit_reward(group.episodes, self.lowest_reward))
            for group in groups
        ]

    def _plan_draws(self, groups: list[Group]) -> None:
        self._sampler.observe(groups, self._options.rl_filter_metric or "")
        first = self._buffer._next_position()
        self._sampler.plan(first, self._options.seats, _ROUNDS_PLANNED * len(groups))
        self._buffer._set_undrawn(self._sampler.undrawn())
