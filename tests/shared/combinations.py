# SPDX-License-Identifier: Apache-2.0
"""Short lists of test cases that stand in for the product of several settings."""

from collections.abc import Callable, Iterable
from itertools import combinations, product
from typing import Any

import pytest

VARIANT = pytest.mark.slow(reason="a quick test covers the main case of this feature")


def variant(*arguments: Any) -> Any:
    """A case for `parametrize` that runs only in the slow suite."""
    return pytest.param(*arguments, marks=VARIANT)


def slow_except(values: Iterable[Any], *quick: Any) -> list[Any]:
    """The values of one parameter, of which only `quick` run in the quick suite."""
    values = list(values)
    assert all(value in values for value in quick), f"{quick} are not all among {values}"
    return [value if value in quick else variant(value) for value in values]


def pairs(
    *value_lists: Iterable[Any], allowed: Callable[[tuple[Any, ...]], bool] = lambda case: True
) -> list[tuple[Any, ...]]:
    """Cases with one value per list, in which any two values of different lists meet,
    if an `allowed` case has both.

    The result depends only on the order of the values. The first case has all first values.
    """
    settings = [list(values) for values in value_lists]
    pair_size = min(2, len(settings))

    def values_of(case: tuple[int, ...]) -> tuple[Any, ...]:
        return tuple(values[index] for values, index in zip(settings, case, strict=True))

    pairs_of = {
        case: set(combinations(enumerate(case), pair_size))
        for case in product(*(range(len(values)) for values in settings))
        if allowed(values_of(case))
    }
    missing = set().union(*pairs_of.values())
    cases = []
    while missing:
        best = max(pairs_of, key=lambda case: len(pairs_of[case] & missing))
        missing -= pairs_of[best]
        cases.append(values_of(best))
    return cases
