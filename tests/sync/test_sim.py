# SPDX-License-Identifier: Apache-2.0
"""`yeto sim` from the command line: a search over seeds, refusals.

The rules themselves are tested in src/yeto/sync/sim.
"""

import json
import os
import subprocess

import pytest


def sim(*args: str) -> subprocess.CompletedProcess[str]:
    program = os.environ.get("YETO_BIN")
    assert program, "YETO_BIN must name the yeto executable (a build has it in apps/yeto/)"
    return subprocess.run(
        [program, "sim", *args], capture_output=True, text=True, timeout=300, check=False
    )


@pytest.mark.parametrize("exchange", ["weights", "gradients", "none"])
def test_search_over_seeds_finds_no_broken_rule(exchange) -> None:
    done = sim("--seeds", "1..40", "--exchange", exchange, "-o", "json")
    found = json.loads(done.stdout)
    assert (done.returncode, found["failed"], found["worlds"]) == (0, 0, 40), found["failures"]
    assert found["schema"] == "yeto.sim-search/1" and found["commit"] and found["commits"] > 100
    assert found["exchange"] == exchange


def test_trace_shows_rounds_and_replays() -> None:
    first, second = (sim("--seeds", "7", "--trace", "round,world") for _ in range(2))
    lines = first.stdout.splitlines()
    assert first.returncode == 0 and any("committed" in line for line in lines)
    assert lines[:-1] == second.stdout.splitlines()[:-1]


@pytest.mark.parametrize(
    ("args", "words"),
    [
        ([], "--seeds"),
        (["--params", "1M"], "use yeto shape"),
        (["--seeds", "9..3"], "not a range of seeds"),
        (["--seeds", "1", "--trace", "kitchen"], "use core, round"),
    ],
)
def test_refusals_say_what_to_write(args: list[str], words: str) -> None:
    done = sim(*args)
    assert done.returncode == 64 and words in done.stderr and not done.stdout
