# SPDX-License-Identifier: Apache-2.0
"""The self-test times the fast paths, and writes a report that can be shared."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from yeto.self_test._fast_paths import JOBS, Timing, time_fast_paths
from yeto.self_test._report import finding_of, write_report
from yeto.self_test._stopwatch import Times, rates_of
from yeto.self_test.cases import Finding

CASES = {case.name: case for case in JOBS}
DEVICE = Finding("self-test device", "ok", "CPU")


def raising(error):
    def path(_training):
        raise error

    return path


def test_a_cpu_has_measurements_without_estimates_and_errors_stay_private(tmp_path, monkeypatch):
    monkeypatch.setenv("YETO_HOME", str(tmp_path))
    broken = {
        "broken": raising(RuntimeError("token hf_secret")),
        "too large": raising(torch.OutOfMemoryError("CUDA out of memory")),
    }
    jobs = {CASES["dense"]: broken | JOBS[CASES["dense"]], CASES["compiled"]: {"compiled": None}}
    timings = list(time_fast_paths(tmp_path, jobs))
    rows = {timing.name: finding_of(timing) for timing in timings}
    assert (rows["broken"].verdict, rows["too large"].verdict) == ("bad", "unknown")
    assert rows["compiled"].found == "not measured: needs a GPU"
    assert rows["attention"].found.endswith("ms, estimate unknown")

    path = tmp_path / "report.json"
    write_report(path, [DEVICE, Finding("NF4", "bad", "token hf_secret")], timings)
    assert "secret" not in path.read_text() and str(tmp_path) not in path.read_text()
    report = json.loads(path.read_text())
    assert (report["verdicts"], report["peak_rates"]) == ({"NF4": "bad"}, None)
    seconds = report["seconds"]
    unknown = {name for name, times in seconds.items() if times["measured"] is None}
    assert unknown == {*broken, "compiled", "pinned copies"}
    assert all(times["estimated"] is None for times in seconds.values())
    assert seconds["LoRA"]["calls"] < seconds["whole layer"]["calls"]


def test_a_slow_path_is_shown_and_does_not_fail():
    row = finding_of(Timing("loss", Times(measured=0.03, estimated=0.002)))
    assert (row.verdict, row.found) == ("ok", "measured 30 ms, estimated 2 ms (15.00x)")


def test_only_a_gpu_of_the_planners_table_has_rates(monkeypatch):
    gpu = SimpleNamespace(major=9, minor=0, multi_processor_count=132, clock_rate=1_980_000)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: gpu)
    gpu.name = "NVIDIA H100 80GB HBM3"
    rates = rates_of(torch.device("cuda"))
    assert (rates.half_flops, rates.float32_flops) == pytest.approx((989e12, 67e12), rel=0.01)
    gpu.name = "NVIDIA Z9000"
    assert rates_of(torch.device("cuda")) is None


def test_a_report_that_cannot_be_written_says_what_to_do(tmp_path):
    row = write_report(tmp_path, [DEVICE], [])
    assert row.verdict == "unknown" and "YETO_HOME" in row.next


@pytest.mark.slow(reason="compiles a layer")
def test_a_compiled_layer_is_timed(tmp_path, monkeypatch):
    monkeypatch.setenv("YETO_HOME", str(tmp_path))
    graphs = torch._dynamo.utils.counters["stats"]
    before, case = graphs["unique_graphs"], CASES["compiled"]
    (timing,) = time_fast_paths(tmp_path, {replace(case, cuda_only=False): JOBS[case]})
    assert timing.note == "" and timing.times.calls and graphs["unique_graphs"] > before
