# SPDX-License-Identifier: Apache-2.0
"""The convergence benchmark's search for learning rates and worth, on losses with known answers."""

import math
import sys
from importlib import import_module
from unittest.mock import patch

import pytest
from shared.paths import ROOT


@pytest.fixture
def worth():
    with patch.dict(sys.modules):
        # Other tests here import scripts/bench.py by this name.
        package = sys.modules["bench"] = type(sys)("bench")
        package.__path__ = [str(ROOT / "bench")]
        yield import_module("bench.convergence.worth")


def loss(cell, seed):
    """Twice the islands gain 0.1, and so does Muon. The best rate is half the number of islands."""
    if cell.lr > 6:
        return math.nan
    gain = 0.1 * math.log2(cell.islands) + 0.1 * (cell.optimizer == "muon")
    return 3 - gain + math.log(cell.lr / max(1, cell.islands / 2)) ** 2 + 0.1 * seed


@pytest.mark.parametrize("islands", [0.8, 1.5, 3.6, 7])
def test_worth_is_measured_against_the_best_optimizer_and_rate(worth, islands):
    target = 2.9 - 0.1 * math.log2(islands)
    assert worth.synchronous_islands(loss, target, 0) == pytest.approx(islands)
    assert worth.synchronous_islands(loss, target + 0.1, 1) == pytest.approx(islands)


def test_a_best_rate_outside_the_list_is_an_error(worth):
    with pytest.raises(ValueError, match="outside RATES"):
        worth.tune_rate(lambda cell, seed: -cell.lr, worth.Cell())
