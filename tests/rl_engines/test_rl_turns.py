# SPDX-License-Identifier: Apache-2.0
"""A colocated trainer and its engine never hold the devices at the same time."""

import json
import os
import signal
from pathlib import Path

import pytest
from shared.paths import SHARED
from shared.rl.rl_runs import lab, rl  # noqa: F401

pytestmark = pytest.mark.slow(reason="whole runs with several trainer processes")
FLAGS = ("--tuning", "full", "--rl-release-format", "delta", "--val-data", "held_out.jsonl")


def start(rl, rounds, *flags):  # noqa: F811
    rl.lab.env["PYTHONPATH"] += f"{os.pathsep}{SHARED / 'pythonpath/turn_journal'}"
    return rl.tiny("turns", rounds, *FLAGS, "--lr", "1e-4", *flags)


def journal(run, island=0):
    text = (run.folder / "islands" / str(island) / "turns").read_text()
    return [line.split(maxsplit=2) for line in text.splitlines()]


def expect_turns(run, island=0):
    holders, lines = set(), journal(run, island)
    for number, (verb, who, what) in enumerate(lines):
        if what == "prepare":  # The ranks of an earlier trainer have ended.
            holders &= {later for _, later, _ in lines[number:]}
        (holders.add if verb == "takes" else holders.discard)(who)
        assert "engine" not in holders or len(holders) == 1, lines[: number + 1][-12:]
    assert {"state_dict", "finalize", "/wake"} <= {what for _, _, what in lines}
    loaded = [Path(what) for _, _, what in lines if what.count("/") > 1]
    assert loaded and all(path.is_relative_to("/dev/shm") for path in loaded)
    run.until(lambda: not any(path.parents[1].exists() for path in loaded), "free shared memory")


def test_two_ranks_take_turns_through_a_preemption(rl):  # noqa: F811
    run = start(rl, 12, "--gpu", "local:2xcpu", "--ranks", "2", "--shard", "fsdp")
    run.await_round(2)
    os.kill(run.island(0)["pid"], signal.SIGTERM)
    run.expect_end("SUCCEEDED")
    assert run.events("resume")[0]["lost_steps"] == 0
    expect_turns(run)
    done = rl.lab("rl", "releases", "turns", "-o", "json")
    assert json.loads(done.stdout)["releases"][-1]["version"] == 12
    run.export(12)


def test_two_islands_take_turns_through_the_final_merge_and_its_evaluation(rl):  # noqa: F811
    # An engine's first turn may yield the responses of three rounds, and then it never wakes.
    run = start(rl, 6, "--gpu", "local:1xcpu,local:1xcpu")
    run.expect_end("SUCCEEDED")
    assert [one["when"] for one in run.events("rl_eval")] == ["before", "after"]
    for island in (0, 1):
        expect_turns(run, island)
