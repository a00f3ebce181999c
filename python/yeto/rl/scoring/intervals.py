# SPDX-License-Identifier: Apache-2.0
"""Means over rows or sessions, with 95 % confidence intervals."""

import math
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass

from yeto import _core

Z = _core.NORMAL_QUANTILE
SESSIONS_MIN = 3  # Fewer say too little about how sessions differ.
# For each row, a sum and its weight: of the losses of its tokens, or the scores of its answers.
Totals = Mapping[Hashable, tuple[float, float]]
_Rows = list[tuple[float, float]]
_ShareEstimate = Callable[[_Rows, float], tuple[float, float | None, float | None]]


@dataclass(frozen=True)
class Estimate:
    value: float
    low: float | None = None
    high: float | None = None


@dataclass(frozen=True)
class Metric:
    rows: int | None
    base: Estimate | None
    result: Estimate
    difference: Estimate | None
    sessions: int | None = None  # If the intervals are over sessions.
    turns: int | None = None  # If several turns of a row may have been scored.


def compare(
    result: Totals,
    base: Totals | None = None,
    is_score: bool = True,
    session_of: Callable[[Hashable], Hashable] | None = None,
) -> Metric | None:
    """Of the rows that both have; None if there are none. A score of only 0 and 1 is a share.
    With `session_of`, only rows of different sessions are taken to be independent."""
    keys = [key for key in result if base is None or key in base]
    if not keys:
        return None
    sessions = list(map(session_of, keys)) if session_of else None
    count = len(set(sessions)) if sessions else None
    after = [result[key] for key in keys]
    before = [base[key] for key in keys] if base else []
    is_binary = is_score and set(before + after) <= {(0, 1), (1, 1)}

    def estimate(rows: _Rows, of_share: _ShareEstimate) -> Estimate:
        if sessions:
            return _over_sessions(rows, sessions, of_share if is_binary else None)
        return Estimate(*(of_share(rows, 1) if is_binary else _core.ratio_estimate(rows)))

    if not before:
        return Metric(len(keys), None, estimate(after, _core.share_estimate), None, count)
    changes = [(new - old, weight) for (new, weight), (old, _) in zip(after, before, strict=True)]
    difference = estimate(changes, _core.share_change_estimate)
    return Metric(
        len(keys),
        estimate(before, _core.share_estimate),
        estimate(after, _core.share_estimate),
        difference,
        count,
    )


def _over_sessions(
    rows: _Rows, sessions: list[Hashable], of_share: _ShareEstimate | None
) -> Estimate:
    """The variance is that of the jackknife that leaves out one session at a time. Long sessions
    weigh more, so the degrees of freedom follow Kish's effective number of sessions. A share gets
    its usual interval for the effective number of rows, as Korn and Graubard propose."""
    sums: dict[Hashable, tuple[float, float]] = {}
    for session, (total, weight) in zip(sessions, rows, strict=True):
        before = sums.get(session, (0, 0))
        sums[session] = before[0] + total, before[1] + weight
    totals, weights = map(sum, zip(*sums.values(), strict=True))
    mean, count = totals / weights, len(sums)
    if count < SESSIONS_MIN:
        return Estimate(mean)
    without_one = [(totals - total) / (weights - weight) for total, weight in sums.values()]
    variance = sum((one - mean) ** 2 for one in without_one) * (count - 1) / count
    effective = weights**2 / sum(weight**2 for _, weight in sums.values())
    t = _core.t_quantile(effective - 1)
    is_flat = all(math.isclose(one, mean) for one in without_one)  # The spread is unknown.
    if of_share is None:
        half = t * math.sqrt(variance)
        return Estimate(mean) if is_flat else Estimate(mean, mean - half, mean + half)
    if is_flat:  # The turns of a session may then be copies of each other.
        return Estimate(*of_share(rows, effective / len(rows)))
    if_independent = sum((value - mean) ** 2 for value, _ in rows) / len(rows) ** 2
    return Estimate(*of_share(rows, min(1, if_independent / variance) * (Z / t) ** 2))
