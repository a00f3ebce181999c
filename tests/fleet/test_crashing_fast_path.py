# SPDX-License-Identifier: Apache-2.0
"""A run survives a fast path that crashes, and says so."""

import json
import os

import pytest
import torch
from safetensors.torch import load_file
from shared.paths import SHARED
from shared.rl.rl_runs import lab, rl  # noqa: F401
from shared.runs.islands import islands  # noqa: F401

from yeto.report.records import read_metrics

STEPS = "--epochs=1", "--batch-examples=8"
slow = pytest.mark.slow(reason="each starts PyTorch three times")


def break_lora(machine, failure):
    machine.use_torch()
    machine.env["PYTHONPATH"] += os.pathsep + str(SHARED / "pythonpath" / "failing_lora")
    machine.env["FAILING_LORA"] = failure


def expect_fallback(run, without):
    run.expect_end("SUCCEEDED")
    assert run.island(0)["restarts"] == 2
    for report in (run.status(), json.loads((run.output / "summary.json").read_text())):
        (problem,) = [one for one in report["problems"] if one["code"] == "fast_paths_off"]
        assert f"island 0 crashed twice, and was restarted without {without};" in problem["message"]


@slow
def test_an_island_that_crashes_before_its_first_step_trains_without_the_path(islands):  # noqa: F811
    break_lora(islands, "error 0 0")
    run = islands.launch("first", 1, *STEPS)
    expect_fallback(run, "the fast path lora")
    lines = read_metrics(run.folder / "islands" / "0" / "metrics.jsonl")
    assert [line["suspect"] for line in lines if line.get("event") == "crash"] == ["lora"] * 2


@slow
@pytest.mark.parametrize(
    ("fleet", "failure", "without"),
    [
        ("local:1xcpu", "cuda 50 0", "all fast paths"),
        ("local:1xcpu", "segfault 50 0", "all fast paths"),
        ("local:2xcpu[ranks=2]", "error 20 1", "the fast path lora"),
        ("local:1xcpu|local:2xcpu", "error 50 0", "the fast path lora"),  # On a node.
    ],
)
def test_the_weights_are_those_of_a_run_without_crashes(islands, fleet, failure, without):  # noqa: F811
    islands.use_torch()
    healthy = islands.launch("healthy", 1, *STEPS)
    healthy.expect_end("SUCCEEDED")
    break_lora(islands, failure)
    run = islands.launch("crashing", fleet, *STEPS)
    expect_fallback(run, without)
    found, expected = (
        load_file(one.output / "adapter_model.safetensors") for one in (run, healthy)
    )
    torch.testing.assert_close(found, expected, rtol=0, atol=2e-5)


@slow
def test_the_native_rl_trainer_falls_back_too(rl):  # noqa: F811
    break_lora(rl.lab, "error 50 0")
    run = rl.tiny("policy", 4)
    expect_fallback(run, "the fast path lora")
    assert run.rounds()[-1]["step"] == 4
