# SPDX-License-Identifier: Apache-2.0
"""A failing learner is restarted on its machine, and the run delivers the weights of an
undisturbed run or names the cause. Real processes, with faults from pythonpath/failing_gpus."""

import os

import numpy as np
import pytest
from safetensors.numpy import load_file
from shared.engine_envs import megatron_path
from shared.paths import SHARED
from shared.runs.backend import NUMPY_ONLY, WITH_NUMPY
from shared.runs.islands import islands  # noqa: F401
from shared.runs.lab import lab  # noqa: F401
from shared.runs.run_events import events

STEPS = "--epochs=1", "--batch-examples=8"
NODE = "local:1xcpu|local:2xcpu"  # With a fallback, a node daemon runs the island.
TWO_RANKS = "local:2xcpu[ranks=2]"
slow = pytest.mark.slow(reason="each starts PyTorch on two ranks several times")


def inject(machine, fault):
    path = machine.env["PYTHONPATH"].replace(NUMPY_ONLY, WITH_NUMPY)  # It has a sitecustomize.py.
    machine.env["PYTHONPATH"] = f"{path}{os.pathsep}{SHARED / 'pythonpath' / 'failing_gpus'}"
    machine.env["FAILING_GPUS"] = fault


def undisturbed(machine, *flags):
    run = machine.launch("healthy", 1, *STEPS, *flags)
    run.expect_end("SUCCEEDED")
    return load_file(run.output / "adapter_model.safetensors")


def expect_recovery(run, expected, restarts, problem=None):
    run.expect_end("SUCCEEDED")
    assert run.island(0)["restarts"] == restarts
    assert not problem or problem in [one["code"] for one in run.status()["problems"]]
    found = load_file(run.output / "adapter_model.safetensors")
    assert found.keys() == expected.keys()
    for name, values in expected.items():
        np.testing.assert_allclose(found[name], values, rtol=0, atol=2e-5)


def expect_diagnosis(run, *words):
    end = run.wait_for_end()
    assert end["state"] == "FAILED" and all(word in end["error"] for word in words), end["error"]


def test_a_crash_resumes_from_the_snapshot_on_the_same_machine(islands):  # noqa: F811
    expected = undisturbed(islands)
    inject(islands, "crash")
    run = islands.launch("crashing", NODE, *STEPS)
    expect_recovery(run, expected, restarts=1)
    assert run.island(0)["attempt"] == 0
    assert [one["from_step"] for one in events(run, 0, "resume")] == [3]


@slow
def test_an_island_of_two_machines_restarts_on_both(lab):  # noqa: F811
    lab.use_torch()
    expected = undisturbed(lab)
    inject(lab, "crash")
    for host in ("box1", "box2"):
        lab.add_host(host, FAILING_GPUS="crash")
    run = lab.launch("pair", "ssh:2x1xcpu@box1+box2", *STEPS)
    expect_recovery(run, expected, restarts=1)
    assert run.island(0)["attempt"] == 0
    assert [one["from_step"] for one in events(run, 0, "resume")] == [3]


@slow
@pytest.mark.parametrize(
    ("flags", "level"),
    [
        ("--shard=fsdp --memory-limit=8GB", 1),
        ("--shard=fsdp --memory-limit=8GB", 2),
        ("--context-parallel=2", 1),
        ("--island-backend=megatron", 1),  # Level 2 needs a tiled MLP, which it lacks.
    ],
)
def test_full_memory_restarts_ranks_that_cannot_retry_a_step(islands, flags, level):  # noqa: F811
    islands.use_torch()
    expected = undisturbed(islands)
    inject(islands, f"full_memory:{level}")
    if "megatron" in flags:
        islands.env["PYTHONPATH"] += os.pathsep + megatron_path()
    run = islands.launch("full", TWO_RANKS, *STEPS, *flags.split())
    expect_recovery(run, expected, restarts=level, problem="memory_reduced")


@slow
def test_memory_that_is_full_whatever_is_saved_ends_with_that_cause(islands):  # noqa: F811
    islands.use_torch()
    inject(islands, "full_memory:3")
    run = islands.launch("full", TWO_RANKS, *STEPS, "--shard=fsdp")
    expect_diagnosis(run, "out of memory", "lower --seq-len")
    assert run.island(0)["restarts"] == 2


@slow
@pytest.mark.parametrize("when", ["connecting", "first", "later"])
def test_a_hanging_collective_shows_all_stacks_and_is_retried_without_peer_links(islands, when):  # noqa: F811
    islands.use_torch()
    expected = undisturbed(islands)
    inject(islands, f"hung_links:{when}")
    run = islands.launch("hung", TWO_RANKS, *STEPS)
    expect_recovery(run, expected, restarts=1, problem="peer_to_peer_off")
    log = (run.folder / "logs/learner/0-a0.log").read_text()
    assert "Stack of rank 0:" in log and "Stack of rank 1:" in log


@slow
def test_two_machines_whose_collectives_always_hang_end_the_island(islands):  # noqa: F811
    islands.use_torch()
    inject(islands, "hung_links:first:NOTHING")
    run = islands.launch("hung", f"{TWO_RANKS}|local:3xcpu[ranks=2]", *STEPS)
    expect_diagnosis(run, "2 machines failed alike", "hang in a collective")
    assert (run.island(0)["attempt"], run.island(0)["restarts"]) == (1, 3)


@slow
def test_the_gpu_watchdog_of_macos_is_relaxed(islands):  # noqa: F811
    expected = undisturbed(islands)
    inject(islands, "watchdog")
    expect_recovery(islands.launch("mac", 1, *STEPS), expected, 1, "gpu_watchdog_relaxed")
    islands.env["FAILING_GPUS"] = "watchdog:NOTHING"
    expect_diagnosis(islands.launch("busy", 1, *STEPS), "GPU watchdog", "let the display sleep")
