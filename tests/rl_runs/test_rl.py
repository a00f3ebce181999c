# SPDX-License-Identifier: Apache-2.0
"""Short RL runs of the native backend. `make test` has one run for each backend, engine and
placement; the other two are in files of their own, so that they run in parallel."""

import pytest
from shared.rl.rl_dashboard import expect_rl_dashboard
from shared.rl.rl_pairs import colocated, decoupled, partitioned
from shared.rl.rl_runs import lab, rl  # noqa: F401

slow = pytest.mark.slow(reason="another pair of backend and engine")


def test_hf_on_a_partition_serves_an_adapter(rl):  # noqa: F811
    expect_rl_dashboard(partitioned(rl, "native", "hf"))


@slow
def test_a_rollout_island_with_hf_trains_an_adapter(rl):  # noqa: F811
    expect_rl_dashboard(decoupled(rl, "native", "hf"))


@slow
def test_vllm_takes_turns_with_the_trainer(rl):  # noqa: F811
    colocated(rl, "native", "vllm")


@slow
def test_sglang_on_a_partition_serves_deltas_of_a_whole_model(rl):  # noqa: F811
    partitioned(rl, "native", "sglang", deltas=True)
