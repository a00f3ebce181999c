# SPDX-License-Identifier: Apache-2.0
"""`pairs` covers every pair of values with few cases."""

from itertools import combinations, product

import pytest
from shared.combinations import pairs


@pytest.mark.parametrize("sizes", [(3, 2), (2, 2, 2), (4, 1, 3, 2), (3, 3, 3, 3)])
def test_every_pair_of_values_is_in_a_case(sizes: tuple[int, ...]) -> None:
    settings = [range(size) for size in sizes]
    cases = pairs(*settings)
    for one, other in combinations(range(len(sizes)), 2):
        seen = {(case[one], case[other]) for case in cases}
        assert seen == set(product(settings[one], settings[other]))


def test_three_switches_need_four_cases() -> None:
    assert ["".join(case) for case in pairs("ab", "cd", "ef")] == ["ace", "adf", "bcf", "bde"]


def test_a_single_list_gives_each_value_even_if_it_has_no_hash() -> None:
    assert pairs([[], ["--dora"]]) == [([],), (["--dora"],)]
