# SPDX-License-Identifier: Apache-2.0
"""The parts of `yeto doctor --self-test`, side by side. A warning fails here."""

import os
from dataclasses import asdict

import torch

from real_gpu import judge
from yeto.backends.torch.cuda import linear_attention_problem
from yeto.self_test import _fast_paths, _report, launch
from yeto.self_test.__main__ import Suite, run_all
from yeto.self_test.cases import CASES as COMPARED
from yeto.self_test.inputs import write_inputs


def _check(bench, findings):
    found = []
    for finding in findings:
        found.append(finding)
        bench.note(findings=list(map(asdict, found)))
    # With an old Triton this kernel is not even tried, and the plan says what to install.
    known = linear_attention_problem(torch.device(judge.DEVICE), for_mamba=True)
    excused = [one for one in found if one.check == "Mamba-2" and known and known in one.found]
    failed = [
        one
        for one in found
        if one.verdict == "bad" or (one.verdict == "warning" and one not in excused)
    ]
    assert not failed, "; ".join(f"{one.check}: {one.found}" for one in failed)


def _comparisons(is_recurrent):
    def compare(bench):
        torch.set_num_threads(1)
        recurrent = "qwen3_5_text", "granitemoehybrid"
        cases = [one for one in COMPARED if (one.model in recurrent) == is_recurrent]
        if bench.is_rehearsal:
            cases = cases[:2]
        _check(bench, run_all(bench.folder, Suite(cases=cases)))

    return compare


def real_launch(bench):
    os.environ["YETO_HOME"] = str(bench.folder)
    write_inputs(bench.folder)
    _check(bench, [launch.run_launch(bench.folder, bench.gpu)])


def times(bench):
    """Other cases share the GPU, so this shows only that the timing works."""
    _check(bench, map(_report.finding_of, _fast_paths.time_fast_paths(bench.folder)))


CASES = {
    "self_test_times": times,
    "self_test_recurrent": _comparisons(is_recurrent=True),
    "self_test": _comparisons(is_recurrent=False),
    "self_test_launch": real_launch,
}
