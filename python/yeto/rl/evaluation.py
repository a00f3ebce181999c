# SPDX-License-Identifier: Apache-2.0
"""Held-out evaluation. The trainer asks one rollout worker for it through the store, and that
worker scores the newest policy. Each of the two objects has one writer."""

import json
import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from statistics import fmean, variance
from typing import TypeVar

from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.rl.ports import Store
from yeto.rl.samples import Episode

_REQUEST = "request.json"
_SCHEMA = "yeto.rl-evaluation/1"
_MAX_BYTES = 1 << 16
T = TypeVar("T")


@dataclass(frozen=True)
class Request:
    id: str  # Never used twice.
    worker: str
    version: int
    exact: bool  # If not, the trainer continues meanwhile, and a newer version will do.
    release: str | None = None  # The final merge gives the last version other weights.

    def accepts(self, version: int, release: str | None = None) -> bool:
        if self.release is not None:
            return release == self.release
        return version == self.version or (version > self.version and not self.exact)


@dataclass(frozen=True)
class Result:
    id: str
    version: int
    reward: float | None  # The mean over prompts; None if no response got a reward.
    pass_at_k: float | None  # The share of prompts whose best response has a reward of 1 or more.
    k: int
    prompts: int
    failed: int  # Responses without a reward. They count in neither figure.
    standard_error: float | None = None  # Of `reward`, if the same prompts were sampled again.


def summarize(request: Request, version: int, groups: Sequence[Sequence[Episode]]) -> Result:
    rewards = [[one.reward for one in group if one.reward is not None] for group in groups]
    scored = [group for group in rewards if group]
    return Result(
        id=request.id,
        version=version,
        reward=fmean(map(fmean, scored)) if scored else None,
        pass_at_k=fmean(max(group) >= 1 for group in scored) if scored else None,
        k=len(groups[0]),
        prompts=len(scored),
        failed=sum(map(len, groups)) - sum(map(len, scored)),
        standard_error=_standard_error(scored),
    )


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
