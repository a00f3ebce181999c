# SPDX-License-Identifier: Apache-2.0
"""In decoupled full fine-tuning, only the probe can notice an engine that keeps its weights."""

import pytest
from shared.rl.rl_runs import DECOUPLED, lab, rl  # noqa: F401

PLANT = """
import os, sys

if "yeto.rl.rollout" in sys.orig_argv:
    from yeto.engines.hf import Hf

    async def load(*arguments, real=Hf.load):
        if not os.path.exists(os.path.dirname(__file__) + "/stale"):
            await real(*arguments)

    Hf.load = load
"""


@pytest.mark.slow(reason="starts PyTorch four times")
def test_stale_weights_end_a_decoupled_full_run_in_bf16(rl):  # noqa: F811
    (site := rl.lab.folder / "site").mkdir()
    (site / "sitecustomize.py").write_text(PLANT)
    rl.lab.env["PYTHONPATH"] += f":{site}"
    run = rl.tiny("stale", 100000, *DECOUPLED, "--tuning=full", "--dtype=bf16", "--lr", "1e-6")
    run.await_round(12)
    assert "other log-probs" not in run.logs()
    (site / "stale").touch()
    assert run.wait_for_end()["state"] == "FAILED"
    logs = run.logs()
    assert "those of its earlier weights" in logs and "those of the base model" in logs
