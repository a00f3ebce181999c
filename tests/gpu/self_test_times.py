# SPDX-License-Identifier: Apache-2.0
"""Writes the self-test's times on the named simulated GPU to report.json. The GPU's events give
its own clock, so these "measurements" must agree with the self-test's estimates."""

import sys
from pathlib import Path

import simulated_gpu
from gpu_kinds import GPU_KINDS
from gpu_trainer import skip_value_checks


def main(gpu):
    simulated_gpu.install(GPU_KINDS[gpu].gb * 1e9, ranks=1, kind=gpu)
    skip_value_checks()
    from yeto.self_test import _fast_paths, _report, _stopwatch
    from yeto.self_test.cases import Finding

    _stopwatch._GPU_RUNS = 1
    # Compiled code cannot run here.
    jobs = {case: paths for case, paths in _fast_paths.JOBS.items() if case.name != "compiled"}
    timings = list(_fast_paths.time_fast_paths(Path("models").absolute(), jobs))
    _report.write_report(Path("report.json"), [Finding("device", "ok", gpu)], timings)


if __name__ == "__main__":
    simulated_gpu.run_and_exit(main, sys.argv[1])
