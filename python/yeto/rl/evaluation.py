# SPDX-License-Identifier: Apache-2.0
"""Held-out evaluation. The trainer asks one rollout worker for it through the store, and that
worker scores the newest policy. Each object has one writer."""

import json
import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from statistics import fmean, variance
from typing import TypeVar

from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.rl._limit_reward import limit_scale, lowest_reward, rescaled, with_limit_reward
from yeto.rl.ports import Store
from yeto.rl.rewards import ENVIRONMENT
from yeto.rl.scores import Breakdown, Groups, break_down, score

_REQUEST = "request.json"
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

    def accepts(self, version: int, release: str | None = None) -> bool:
        if self.release is not None:
            return release == self.release
        return version == self.version or (version > self.version and not self.exact)


@dataclass(frozen=True)
class Result(Breakdown):
    id: str
    version: int
    reward: float | None  # The mean over prompts; None if no response got a reward.
    pass_at_k: float | None  # The share of prompts with a score of 1 or more by `pass_function`.
    k: int
    prompts: int
    failed: int  # Responses without a reward. They count in neither figure.
    standard_error: float | None = None  # Of `reward`, if the same prompts were sampled again.
    pass_function: str | None = None
    truncated: float | None = None  # The share of `responses` that reached a limit.
    components: dict[str, float] = field(default_factory=dict)


def summarize(
    request: Request,
    version: int,
    groups: Groups,
    sources: Sequence[str] = (),
    functions: Sequence[str] = (),
    lost_attempts: int = 0,
) -> Result:
    """`sources` has each group's data source, and `functions` the names of --reward-function."""
    lowest = lowest_reward(groups, request.lowest_reward)
    groups = [with_limit_reward(group, lowest) for group in groups]
    rewards = [[one.reward for one in group if one.reward is not None] for group in groups]
    total, passes = score(groups), _pass_function(groups, functions)
    return Result(
        id=request.id,
        version=version,
        reward=total["reward"],
        pass_at_k=score(groups, passes)["pass_at_k"],
        k=len(groups[0]),
        prompts=total["prompts"],
        failed=total["failed"],
        standard_error=_standard_error([group for group in rewards if group]),
        pass_function=passes,
        limit_scale=limit_scale(groups, lowest),
        **break_down(groups, sources, passes, lost_attempts=lost_attempts),
    )


def _pass_function(groups: Groups, functions: Sequence[str]) -> str | None:
    """The episodes' own reward, or else the first function. Where only some episodes have their
    own, and all of those are truncated, it is just --rl-limit-reward."""
    episodes = [one for group in groups for one in group if one.reward is not None]
    own = [one for one in episodes if ENVIRONMENT in one.components]
    if own and (len(own) == len(episodes) or not all(one.is_truncated for one in own)):
        return ENVIRONMENT
    return functions[0] if functions else None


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

    def _compare(self, result: Result, is_first: bool) -> dict[str, float]:
        """For the trainer: keeps the first and the best result. Returns the rewards of "before" and
        "best" so far with the limit reward of `result`, where that changes them."""
        if is_first:
            self._put("before.json", result)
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
