# SPDX-License-Identifier: Apache-2.0
"""An RL run that starts from an adapter."""

import pytest
from rl_runs import lab, numpy_rl  # noqa: F401


@pytest.mark.slow(reason="three launches; test_rl_reference.py has the quick cases")
def test_the_kl_starts_at_zero_and_a_resumed_run_keeps_the_reference(numpy_rl):  # noqa: F811
    parent = numpy_rl.tiny("parent", 3, "--lr", "0.03")
    parent.expect_end("SUCCEEDED")
    flags = ("--rl-algorithm=rloo", "--rl-kl-coef=0.01", "--rl-cut-every=1", "--snapshot-keep=4")
    branch = numpy_rl.tiny("branch", 4, *flags, "--branch-from", parent.output)
    branch.expect_end("SUCCEEDED")
    kl = [line["rl"]["kl"] for line in branch.rounds()]
    assert kl[0] == 0 and abs(kl[-1]) > 1e-4

    cut = min((branch.folder / "islands/0/snapshots").glob("step-*"))
    resumed = numpy_rl.tiny("resumed", 4, *flags, "--resume-from", cut)
    resumed.expect_end("SUCCEEDED")
    assert resumed.rounds()[-1]["rl"]["kl"] == pytest.approx(kl[-1], rel=1e-3)
