# SPDX-License-Identifier: Apache-2.0
"""The trainer's account of all episodes. Every round comes through here, together with the groups
that the buffer has rejected, so no score depends on what is trained."""

import gzip
import json
from dataclasses import asdict, dataclass, replace

from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.rl.algorithms import AlgorithmSpec
from yeto.rl.prompts.prompt_sampling import PromptSampler
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.samples import Group
from yeto.rl.scoring.estimates import measured
from yeto.rl.scoring.limit_reward import LimitScale
from yeto.rl.scoring.pass_history import PassHistory
from yeto.rl.scoring.passing import PassRule
from yeto.rl.scoring.round_statistics import RoundStatistics, round_statistics
from yeto.rl.scoring.wrong_answers import WrongAnswers
from yeto.rl.transport.buffer import BufferReader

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
    return not learns_from_equal_rewards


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
        self.passes = PassHistory(**saved.get("passes", {}))
        self._rule = PassRule.of(options)
        self._has_warned_of_threshold = False
        self._wrong_answers = WrongAnswers(saved.get("wrong_answers"))
        self._options = options
        self._prompts = prompts
        self._buffer = buffer
        self._is_adaptive = samples_adaptively(options, spec)
        self._sampler = PromptSampler(prompts.usable_row_at, options.seed, saved)
        buffer.set_undrawn(self._sampler.undrawn())

    def state(self) -> bytes:
        saved = {
            "lowest_reward": self.lowest_reward,
            "wrong_answers": self._wrong_answers.state(),
            "passes": asdict(self.passes),
            **self._sampler.state(),
        }
        return gzip.compress(json.dumps(saved).encode(), compresslevel=1, mtime=0)

    def take(self, version: int) -> Round | None:
        """The round that trains the policy of `version`, if it is complete."""
        with self._buffer.taking() as (trained, rejected):
            if not trained:
                return None
            groups = [*trained, *rejected]
            rule = self._rule.for_groups([group.episodes for group in groups])
            groups, scale = self._with_limit_rewards(groups, rule)
            trained = groups[: len(trained)]
            groups.sort(key=lambda group: group.position)
            accounted = self._sampler.account_for(groups)
            if self._is_adaptive:
                self._plan_draws(groups, rule)
        dropped = self._buffer.status().failed_share
        statistics = round_statistics(
            accounted, version, self._sources_of(accounted), dropped, trained, rule=rule
        )
        if statistics.pass_rate is not None:
            self.passes.add_round([one.episodes for one in groups], rule, statistics.pass_rate)
            statistics.warnings.extend(self.passes.warnings())
            self._check_threshold(groups, rule)
        return Round(trained, replace(statistics, limit_scale=scale))

    def plan_rounds(self, rounds: int, move_to: tuple[int, int] | None) -> None:
        """Sets the limit of rounds. `move_to` is an island, and the next round in its share."""
        position = None
        if move_to is not None:
            options, (seat, index) = self._options, move_to
            position = seat + index * options.rollout_batch_size * options.seats
            self._sampler.forget_draws()
        self._buffer.set_rounds(rounds, position)

    def heldout_limit_rewards(self) -> dict[str, float]:
        """For `Request.limit_rewards`."""
        return self._wrong_answers.for_heldout(prompt.source for prompt in self._prompts.heldout)

    def _sources_of(self, groups: list[Group]) -> list[str]:
        return [self._prompts.source_at(group.position) for group in groups]

    def _with_limit_rewards(
        self, groups: list[Group], rule: PassRule
    ) -> tuple[list[Group], LimitScale]:
        episodes = [group.episodes for group in groups]
        answers, sources = self._wrong_answers, self._sources_of(groups)
        answers.observe(episodes, sources, rule)
        ordinary = answers.ordinary_rewards()
        rewarded, scale = answers.with_limit_rewards(episodes, sources, rule, ordinary)
        self.lowest_reward = scale["lowest"]
        pairs = zip(groups, rewarded, strict=True)
        return [replace(group, episodes=own) for group, own in pairs], scale

    def _check_threshold(self, groups: list[Group], rule: PassRule) -> None:
        """Warns once if the default threshold is far down the scale, as with a judge of 0 to 10."""
        if self._options.rl_pass_threshold is not None or self._has_warned_of_threshold:
            return
        scores = {score for group in groups for score in measured(group.episodes, rule.score)}
        passing = [score for score in scores if score >= rule.threshold]
        if passing and max(passing) >= 2 * min(passing):
            self._has_warned_of_threshold = True
            log.warning(
                f"{rule.function} gives scores up to {max(passing):g}, and {min(passing):g} "
                "counts as correct; set --rl-pass-threshold to the score of a correct response"
            )

    def _plan_draws(self, groups: list[Group], rule: PassRule) -> None:
        self._sampler.observe(groups, self._options.rl_filter_metric or "", rule)
        first = self._buffer.next_position()
        self._sampler.plan(first, self._options.seats, _ROUNDS_PLANNED * len(groups))
        self._buffer.set_undrawn(self._sampler.undrawn())
