# SPDX-License-Identifier: Apache-2.0
"""Short RL runs of the native backend. Those with vLLM and SGLang are in tests/rl_frameworks."""

import pytest
from shared.rl.rl_dashboard import expect_rl_dashboard
from shared.rl.rl_pairs import decoupled, partitioned
from shared.rl.rl_runs import lab, rl  # noqa: F401


def test_hf_on_a_partition_serves_an_adapter(rl):  # noqa: F811
    partitioned(rl, "native", "hf")


@pytest.mark.slow(reason="another placement, and a browser")
def test_a_rollout_island_trains_an_adapter_and_the_dashboard_shows_it(rl):  # noqa: F811
    expect_rl_dashboard(decoupled(rl, "native", "hf"))
