# SPDX-License-Identifier: Apache-2.0
"""Checks and times every row of the table of kernels. For times that mean something, run this
case alone."""

from dataclasses import asdict

from real_gpu.gradients import SMALL
from yeto.kernels.plan import TABLE, Verdict
from yeto.self_test.kernels import check_and_time

_MODELS = (
    ("qwen3-8b", 2, {}),
    ("qwen3-30b-a3b", 2, SMALL),
    ("granite4-2-layers", 2, SMALL),
    ("qwen3.5-9b", 4, SMALL),
)


def every_row(bench):
    results = []
    for name, layers, changes in _MODELS[-1:] if bench.is_rehearsal else _MODELS:
        results += check_and_time(str(bench.model(name, layers, **changes)))
        bench.note(results=list(map(asdict, results)))
    rejected = [one for one in results if one.verdict == Verdict.REJECTED.value]
    assert results and not rejected, rejected
    assert all(one.seconds for one in results if one.verdict == Verdict.PASSED.value)
    rows = {(kind.name, one.name) for kind, candidates in TABLE.items() for one in candidates}
    missing = rows - {(one.operation, one.candidate) for one in results}
    assert bench.is_rehearsal or not missing, f"no model has {missing}"


CASES = {"kernels": every_row}
