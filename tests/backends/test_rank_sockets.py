# SPDX-License-Identifier: Apache-2.0
"""The addresses on which an island's ranks listen. The tests only list sockets."""

import pytest
from shared.combinations import VARIANT
from shared.rl.rl_runs import backend_flags, lab, rl  # noqa: F401
from shared.runs.lab import ENDLESS, processes_with
from shared.sockets import listening_sockets


def use_cluster_profile(lab):  # noqa: F811
    """It names the network interface, as on a machine whose host name has a public address."""
    lab.use_torch()
    del lab.env["PYTHONPATH"]  # The sockets of a warm start belong to the fork server's children.
    lab.env["GLOO_SOCKET_IFNAME"] = "lan"


def expect_only_loopback(lab):  # noqa: F811
    sockets = listening_sockets(processes_with(f"YETO_HOME={lab.home}"))
    assert any("python" in one.command for one in sockets)
    assert [one for one in sockets if not one.is_loopback] == []


@pytest.mark.parametrize("gpu", ["local:2xcpu", pytest.param("local:2x1xcpu", marks=VARIANT)])
def test_two_ranks_on_one_machine(lab, gpu):  # noqa: F811
    use_cluster_profile(lab)
    ranks = ["--ranks=2"] if gpu == "local:2xcpu" else []
    lab.launch("job", gpu, *ranks, *ENDLESS).wait_for_step(1)
    expect_only_loopback(lab)


@pytest.mark.slow(reason="starts each RL framework")
@pytest.mark.parametrize(
    ("backend", "ranks"), [("native", 2), ("verl", 1), ("verl", 2), ("miles", 1), ("miles", 2)]
)
def test_rl_trainers(rl, backend, ranks):  # noqa: F811
    use_cluster_profile(rl.lab)
    rl.tiny("job", 1000, *backend_flags(backend), "--ranks", ranks).await_round(1)
    expect_only_loopback(rl.lab)
