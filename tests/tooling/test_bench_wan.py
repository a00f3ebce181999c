# SPDX-License-Identifier: Apache-2.0
"""The slow link benchmark's scaling and figures, on a run with known answers."""

import runpy

import pytest
from shared.paths import ROOT


def load(name):
    return runpy.run_path(str(ROOT / "bench" / "wan" / f"{name}.py"))


def test_an_update_takes_as_many_steps_as_in_the_real_job():
    for case in load("scenario")["CASES"]:
        link, q4_bits = case.link(1000), 1000 * 4.25
        steps = q4_bits / link.up_bit_s / case.step_s
        assert steps == pytest.approx({"full": 720, "lora": 18}[case.tuning], rel=0.01)
        assert link.down_bit_s == pytest.approx(10 * link.up_bit_s)


def test_the_best_split_of_unequal_machines_has_whole_rows():
    case = load("scenario")["MixedCase"]
    for slowdowns, batch, fast_rows in ((1, 6), 14, 12), ((1, 6), 4, 4), ((1, 2, 4, 8), 16, 9):
        one_second_a_row = case(slowdowns, batch, "gradients", batch_s=batch)
        assert one_second_a_row.best_rows_per_s == pytest.approx(batch / fast_rows)


def test_waiting_at_the_end_is_idle_and_returned_rows_are_not_kept():
    measure = load("measure")
    steps = [[measure["Step"](100 + n / 2, 0.5) for n in range(count)] for count in (16, 12, 20)]
    rows = [(2, "grant", 20), (2, "complete", 3), (2, "return", 15), (2, "complete", 2)]
    tape = [
        *({"event": "data", "seat": s, "what": w, "count": n} for s, w, n in rows),
        {"event": "data", "seat": 0, "what": "complete", "count": 16},
        {"event": "final", "ts": 110},
    ]
    record = measure["Record"](steps, 2, tape)
    assert record.possible_steps == pytest.approx(20)
    assert record.fast_idle == pytest.approx(0.3)
    assert record.slow_rows_kept == pytest.approx(0.25)
