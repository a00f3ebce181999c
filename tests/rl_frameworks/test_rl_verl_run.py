# SPDX-License-Identifier: Apache-2.0
"""verl learns the sums task through `yeto launch`, although its trainer is killed."""

import pytest
from shared.rl.rl_pairs import colocated, decoupled
from shared.rl.rl_runs import lab, rl  # noqa: F401


def test_verl_takes_turns_with_vllm(rl):  # noqa: F811
    colocated(rl, "verl", "vllm")


@pytest.mark.slow(reason="another pair of backend and engine")
def test_two_ranks_of_verl_release_deltas_to_a_rollout_island(rl):  # noqa: F811
    decoupled(rl, "verl", "hf", "--ranks", "2", deltas=True, kill=True)
