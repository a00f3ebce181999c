# SPDX-License-Identifier: Apache-2.0
"""Held-out evaluation. The trainer asks one rollout worker for it through the store, and that
worker scores the newest policy. Each object has one writer."""

import json
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from statistics import fmean, variance
from typing import Any, TypeVar

from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.learner.evaluation.row_scores import HeldoutScores, scores_from_json, scores_to_json
from yeto.rl.ports import Store
from yeto.rl.samples import Prompt
from yeto.rl.scoring.estimates import measured
from yeto.rl.scoring.limit_reward import (
    LimitScale,
    rescaled,
)
from yeto.rl.scoring.passing import DEFAULT_THRESHOLD, PassRate, PassRule, decline_warnings
from yeto.rl.scoring.prompt_scores import REWARD, by_prompt, on_scale, scales_agree
from yeto.rl.scoring.scores import Breakdown, Groups, break_down, score
from yeto.rl.scoring.wrong_answers import WrongAnswers

_REQUEST = "request.json"
_FIRST = "before.json"
_SCHEMA = "yeto.rl-evaluation/1"
_MAX_BYTES = 1 << 20
T = TypeVar("T")


@dataclass(frozen=True)
class Request:
    id: str  # Never used twice.
    worker: str
    version: int
    exact: bool  # If not, the trainer continues meanwhile, and a newer version will do.
    release: str | None = None  # The final merge gives the last version other weights.
    lowest_reward: float = 0.0  # Of the run so far, for --rl-limit-reward auto.
    # By data source, where training has found one.
    limit_rewards: dict[str, float] = field(default_factory=dict)
    pass_threshold: float = DEFAULT_THRESHOLD

    def accepts(self, version: int, release: str | None = None) -> bool:
        if self.release is not None:
            return release == self.release
        return version == self.version or (version > self.version and not self.exact)


@dataclass(frozen=True)
class Result(Breakdown):
    id: str
    version: int
    reward: float | None  # The mean over prompts; None if no response got a reward.
    pass_at_k: float | None  # The share of prompts with a response that passes by `pass_function`.
    k: int
    prompts: int
    failed: int  # Responses without a reward. They count in neither figure.
    standard_error: float | None = None  # Of `reward`, if the same prompts were sampled again.
    pass_function: str | None = None
    truncated: float | None = None  # The share of `responses` that reached a limit.
    components: dict[str, float] = field(default_factory=dict)
    pass_rate_error: float | None = None  # As `standard_error`.
    prompt_scores: dict[str, Any] = field(default_factory=dict)  # As `scores_to_json` gives them.

    def heldout_scores(self, start: "Result | None" = None) -> HeldoutScores:
        """Those of the `start` are left out if its limit reward was another."""
        scale = self.limit_scale
        first = start.prompt_scores if start and scales_agree(start.limit_scale, scale) else {}
        scores = on_scale(scores_from_json(self.prompt_scores), scale)
        return HeldoutScores(REWARD, scores, on_scale(scores_from_json(first), scale))


def summarize(
    request: Request,
    version: int,
    groups: Groups,
    sources: Sequence[str] = (),
    functions: Sequence[str] = (),
    lost_attempts: int = 0,
    prompts: Sequence[Prompt] = (),
) -> Result:
    """`sources` and `prompts` have an entry for each group. `functions` are the names of
    --reward-function."""
    rule = PassRule(functions, request.pass_threshold).for_groups(groups)
    groups, scale = _with_limit_rewards(request, groups, sources or [""] * len(groups), rule)
    verdicts = [measured(group, rule.passes) for group in groups]
    rewards = [[one.reward for one in group if one.reward is not None] for group in groups]
    total, passes = score(groups), rule.function
    return Result(
        id=request.id,
        version=version,
        reward=total["reward"],
        pass_at_k=score(groups, passes, rule.threshold)["pass_at_k"],
        k=len(groups[0]),
        prompts=total["prompts"],
        failed=total["failed"],
        standard_error=_standard_error([group for group in rewards if group]),
        pass_function=passes,
        pass_rate_error=_standard_error([group for group in verdicts if group]),
        limit_scale=scale,
        prompt_scores=scores_to_json(by_prompt(prompts, rewards, functions)),
        **break_down(groups, sources, passes, lost_attempts=lost_attempts, rule=rule),
    )


def _with_limit_rewards(
    request: Request, groups: Groups, sources: Sequence[str], rule: PassRule
) -> tuple[Groups, LimitScale]:
    answers = WrongAnswers()
    answers.observe(groups, sources, rule)
    ordinary = dict.fromkeys(sources, request.lowest_reward)
    ordinary |= answers.ordinary_rewards() | request.limit_rewards
    return answers.with_limit_rewards(groups, sources, rule, ordinary)


def _standard_error(groups: Sequence[Sequence[float]]) -> float | None:
    """With one response per prompt, the spread between prompts is an upper bound."""
    if spreads := [variance(group) / len(group) for group in groups if len(group) > 1]:
        return math.sqrt(fmean(spreads) / len(groups))
    return math.sqrt(variance(map(fmean, groups)) / len(groups)) if len(groups) > 1 else None


class Evaluations:
    """Both ends' access to the objects. A store error counts as "not yet": callers try again."""

    def __init__(self, store: Store) -> None:
        self._store = store.child("evaluations")

    def ask(self, request: Request) -> bool:
        return self._put(_REQUEST, request)

    def request(self) -> Request | None:
        return self._get(_REQUEST, Request)

    def answer(self, worker: str, result: Result) -> bool:
        return self._put(f"{worker}.json", result)

    def result(self, request: Request) -> Result | None:
        result = self._get(f"{request.worker}.json", Result)
        return result if result is not None and result.id == request.id else None

    def first(self) -> Result | None:
        """The result before training."""
        return self._get(_FIRST, Result)

    def cut_files(self) -> dict[str, bytes]:
        """A cut has the first result, because the store may be lost with its machine."""
        try:
            return {_FIRST: self._store.get(_FIRST, _MAX_BYTES)}
        except YetoError:
            return {}

    def restore(self, cut_files: Mapping[str, bytes]) -> None:
        if _FIRST in cut_files:
            with suppress(YetoError):
                self._store.put(_FIRST, cut_files[_FIRST])

    def _put(self, key: str, value: Request | Result) -> bool:
        try:
            self._store.put(key, json.dumps({"schema": _SCHEMA, **asdict(value)}).encode())
        except YetoError:
            return False
        return True

    def _get(self, key: str, kind: type[T]) -> T | None:
        try:
            fields = parse_json(self._store.get(key, _MAX_BYTES).decode())
            return kind(**fields) if fields.pop("schema") == _SCHEMA else None
        except (YetoError, ValueError, TypeError, KeyError, AttributeError):
            return None

    def pass_rate_warnings(self, result: Result, is_final: bool) -> list[str]:
        """For the trainer: a warning if the pass rate has fallen since the first result."""
        rates = []
        for one in (self.first(), result):
            if one is None or one.pass_rate is None or one.pass_rate_error is None:
                return []
            rates.append(PassRate(one.pass_rate, one.pass_rate_error))
        return decline_warnings(rates[0], rates[1], is_final)

    def compare_with_earlier(self, result: Result, is_first: bool) -> dict[str, float]:
        """For the trainer: keeps the first and the best result. Returns the rewards of "before" and
        "best" so far with the limit reward of `result`, where that changes them."""
        if is_first:
            self._put(_FIRST, result)
            return {}
        rewards = {}
        changed = {}
        for name in ("before", "best"):
            earlier = self._get(f"{name}.json", Result)
            if earlier is not None and earlier.reward is not None:
                rewards[name] = rescaled(earlier.reward, earlier.limit_scale, result.limit_scale)
                if rewards[name] != earlier.reward:
                    changed[name] = rewards[name]
        if result.reward is not None and result.reward >= rewards.get("best", -math.inf):
            self._put("best.json", result)
        return changed
