# SPDX-License-Identifier: Apache-2.0
"""The GPU benchmark's figures and micro-batches, on made results with known answers."""

import json
import sys
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from shared.paths import ROOT

import bench as bench_script

VERSIONS = {"torch": "2.11.0", "trl": "1.0", "unsloth": "2.0"}


@pytest.fixture
def gpu():
    with patch.dict(sys.modules):
        # Other tests here import scripts/bench.py by this name.
        package = sys.modules["bench"] = type(sys)("bench")
        package.__path__ = [str(ROOT / "bench")]
        names = "arm", "batching", "jobs", "report"
        yield SimpleNamespace(**{name: import_module(f"bench.gpu.{name}") for name in names})


@pytest.fixture
def figure(gpu):
    """Of a job whose arms differ by these values from one that takes a second for each step."""

    def make(job="lora_8b", **arms):
        usual = {"error": None, "tokens": [100] * 5, "seconds": [1] * 5, "losses": [12.0] * 5}
        results = {
            name: gpu.arm.Result(**usual | values, versions=VERSIONS)
            for name, values in ({"yeto": {}} | arms).items()
        }
        line = gpu.report.figure_line(gpu.jobs.JOBS[job], results, "H200")
        return line and json.loads(line)

    return make


def taking(seconds):
    return {"seconds": [60] + [seconds] * 4}  # The first step is the warm-up.


def test_the_faster_rival_counts(figure):
    made = figure(unsloth=taking(1.5), trl=taking(2))
    assert (made["value"], made["unit"], made["pass"]) == (1.5, "x Unsloth", True)


def test_a_slow_step_counts_against_yeto_but_not_against_a_rival(figure):
    one_slow = {"seconds": [1, 1, 1, 1, 5]}
    assert figure(unsloth=one_slow, trl=taking(3))["value"] == 1
    assert figure(yeto=one_slow, unsloth=taking(1), trl=taking(3))["value"] == 0.5


@pytest.mark.parametrize(
    ("unsloth", "label"),
    [
        ({"error": "out of memory"}, "no result of Unsloth"),
        (taking(9) | {"kernels": {"delta rule": "plain PyTorch"}}, "Unsloth without the delta"),
    ],
)
def test_beside_a_failed_or_slowed_rival_a_goal_can_only_be_missed(figure, unsloth, label):
    faster, slower = (figure(unsloth=unsloth, trl=taking(seconds)) for seconds in (2, 1))
    assert label in faster["unit"]
    assert (faster["pass"], slower["pass"]) == (None, False)


@pytest.mark.parametrize(
    "trl",
    [
        {"error": "out of memory"},
        {"tokens": [99] * 5},
        {"losses": [12.5] * 5},
        {"losses": [12.0, float("nan")]},
        {"trained_parameters": 7},
    ],
)
def test_there_is_no_figure_without_a_rival_that_trained_the_same(figure, trl):
    assert figure(trl=trl) is None


def test_less_memory_is_better(figure):
    made = figure("least_memory", yeto={"peak_bytes": 8}, unsloth={"peak_bytes": 10})
    assert (made["value"], made["limit"], made["pass"]) == (0.8, 0.9, True)


def test_figures_of_another_machine_are_entered_with_its_gpu(figure, tmp_path, monkeypatch):
    readme, output = tmp_path / "README.md", tmp_path / "figures.jsonl"
    kept = "| `gpu/experts` | 3 |"
    readme.write_text(f"{bench_script.BEGIN}\n{kept}\n{bench_script.END}\n")
    output.write_text(f"timing\n{json.dumps(figure(unsloth=taking(2), trl=taking(3)))}\n")
    monkeypatch.setattr(bench_script, "README", readme)
    bench_script.enter(output, "abc")
    assert "| yes | abc | H200, PyTorch 2.11.0, unsloth 2.0 |" in readme.read_text()
    assert kept in readme.read_text()


def test_micro_batches_are_even_if_packed_and_of_neighbours_if_padded(gpu):
    examples = [gpu.arm.Example([[0] * length], []) for length in (2, 9, 3, 8, 2)]

    def lengths(divide):
        return [[one.tokens for one in batch] for batch in divide(examples, 2)]

    assert lengths(gpu.batching.packed) == [[9, 2, 2], [8, 3]]
    assert lengths(gpu.batching.padded) == [[9, 8], [3, 2, 2]]
