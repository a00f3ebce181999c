# SPDX-License-Identifier: Apache-2.0
"""The time model against published measurements, and the range that its errors give a plan."""

import json
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest
from shared.runs.shape_fixtures import answer, model, shape

from yeto._core import mem

__all__ = ["model"]  # a fixture

# In tests, the name `bench` belongs to scripts/bench.py.
SOURCE = Path(__file__).parents[2] / "bench/gpu_trace/published.py"
published = SimpleNamespace(**runpy.run_path(str(SOURCE)))


def island(model, gpus, *flags):
    return answer("--model", model, f"--gpu=ssh:{gpus}", *flags)["islands"][0]


def test_the_error_on_the_half_that_was_not_fitted_is_small():
    unseen = published.measurements("test")
    assert len(unseen) >= 12
    assert published.median_error(unseen, {}) <= published.ERROR_MAX


def test_the_halves_follow_their_rule():
    rows = published.measurements()

    def order(one):
        return one.row["gpu"], int(one.row["seq_len"]), one.row["model"], one.tokens_per_s

    assert [one.row["half"] for one in sorted(rows, key=order)] == ["fit", "test"] * (
        len(rows) // 2
    )


def test_the_constants_are_what_the_measurements_give():
    constants = mem.constants()
    assert (
        published.fit() == {name: constants[name] for name in published.FITTED} | published.TRITON
    )
    assert published.time_ratios({}) == (constants["time_ratio_low"], constants["time_ratio_high"])


def test_the_simulated_gpu_has_the_same_constants():
    from yeto.self_test._costs import FLOPS_SHARES, RECENT_FLOPS_SHARES

    used = mem.constants()
    attention = used["attention_flops_used"]
    assert list(FLOPS_SHARES.values()) == [used["kernel_flops_used"], attention, attention]
    for major, name in ((9, "hopper"), (10, "blackwell")):
        assert RECENT_FLOPS_SHARES[major] == {
            "product": used["kernel_flops_used_hopper"],
            "attention": used[f"attention_flops_used_{name}"],
            "long attention": used["long_attention_flops_used"],
        }


def test_a_plan_gives_a_range_of_time_and_price(model):
    flags = "--model", model, "--gpu=aws:8xh100", "--tokens=1B"
    job, constants = answer(*flags)["cost"]["job"], mem.constants()
    assert job["usd_low"] < job["usd"] < job["usd_high"]
    for end in ("low", "high"):
        ratio = (job[f"hours_{end}"] - job["start_hours"]) / (job["hours"] - job["start_hours"])
        assert ratio == pytest.approx(constants[f"time_ratio_{end}"], rel=0.01)
    text = shape(*flags, f"--max-cost={(job['usd'] + job['usd_high']) / 2}").stdout
    assert f"probably {job['usd_low']:.2f} to {job['usd_high']:.2f} $ and" in text
    assert "may stop the run" in text


def test_the_slow_end_of_long_rows_has_flash_attention_2(model):
    def slow_end(gpus):
        flags = f"--gpu=ssh:{gpus}", "--tokens=1B", "--seq-len=65536"
        job = answer("--model", model, *flags)["cost"]["job"]
        return job["hours_high"] / job["hours"] / mem.constants()["time_ratio_high"]

    assert slow_end("1xa100-80gb") == pytest.approx(1, abs=0.01)
    assert 1.2 < slow_end("1xh100") < 0.5 / 0.35


def test_the_utilization_is_a_share_of_the_peak(model, tmp_path):
    hybrid = tmp_path / "hybrid"
    hybrid.mkdir()
    (hybrid / "config.json").write_text(json.dumps({"model_type": "qwen3_5_text"}))
    assert 0.2 < island(str(hybrid), "1xh100", "--seq-len=32768")["mfu"]["value"] < 0.6
    full = island(model, "8xh100[backend=torch]", "--tuning=full", "--seq-len=8192")
    assert 0.33 < full["mfu"]["value"] < 0.55
