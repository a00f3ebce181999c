# SPDX-License-Identifier: Apache-2.0
"""Rows are tokenized once, and a plan tokenizes only a sample of large data."""

import json
import random
from pathlib import Path

import pytest
from shared import warm_start
from shared.combinations import variant
from shared.data.data_command import data
from shared.data.long_sessions import session
from shared.models.chat_fixtures import make_model, talk
from shared.runs.cli_fakes import write_program
from shared.runs.shape_fixtures import answer

__all__ = ["data"]  # a fixture


def dialogue(number, turns):
    return {"messages": talk(*(f"Turn {turn} of {number}. " * 3 for turn in range(2 * turns)))}


@pytest.mark.parametrize("flags", [["--val-rows=4"], ["--reasoning=expand", "--dedup=row"]])
def test_a_cache_with_reused_rows_is_the_one_built_from_nothing(data, flags):
    short = [dialogue(number, 1 + number % 3) for number in range(40)]
    odd = [{"messages": talk("Say it.", "<|im_end|> ends a turn.")}, {"messages": 5}, short[0]]
    first = data.rows(dialogue(0, 30), *short, *odd, session(0, calls=12), short[1])
    second = data.rows({"text": "abc " * 700}, {"text": "def"}, name="texts.jsonl")
    flags = [*flags, "--model", data.model("qwen"), "--data", first, "--data", second]
    parts = "--seq-len=2048", "--overlong=parts"

    reusing = data.json("stats", *flags, "--seq-len=2048")
    assert reusing["at_seq_len"]["split_rows"] == 2
    assert {"special-token", "too-long", "schema"} <= {one["rule"] for one in reusing["rules"]}
    fresh = data.json("stats", *flags, *parts, "--cache-dir=empty")
    assert not fresh["found"] and fresh["digest"] == reusing["digest"]
    assert (data.folder / fresh["cache"]).read_bytes() == Path(reusing["cache"]).read_bytes()


@pytest.fixture
def plan(data):
    """Runs `yeto shape`, and gives its answer with the command lines of the learner's checks."""
    model = make_model(data.folder / "model", "qwen", max_position_embeddings=32768)
    log = data.folder / "checks.txt"
    script = f'#!/bin/sh\necho "$*" >> {log}\nexec {data.env["YETO_PYTHON"]} "$@"\n'
    python = write_program(data.folder / "logging-python", script)
    env = data.env | {"PYTHONPATH": warm_start.python_path(), "YETO_PYTHON": str(python)}

    def run(rows, *flags, code=0):
        log.write_text("")
        found = answer(f"--model={model}", f"--data={rows}", *flags, env=env, code=code)
        return found, [line for line in log.read_text().splitlines() if "learner --check" in line]

    return run


@pytest.mark.parametrize("fleet", ["--gpu=aws:1xl4", variant("--budget=20")])
def test_a_plan_checks_the_model_once_and_counts_small_data_exactly(data, plan, fleet):
    found, checks = plan(data.rows(*(dialogue(number, 40) for number in range(3))), fleet)
    assert sum("--only-data" not in line for line in checks) == 1
    assert "a sample of" not in str(found["warnings"])
    assert any(word.startswith("--seq-len=") for word in found["launch_argv"])


def test_a_plan_refuses_the_rows_that_a_launch_refuses(data, plan):
    rows = data.rows(*(dialogue(number, 1) for number in range(20)), *[{"messages": 5}] * 4)
    found, checks = plan(rows, "--gpu=aws:1xl4", code=1)
    assert "4 of 24 rows" in json.dumps(found["refusals"]) and len(checks) == 1


@pytest.mark.slow(reason="tokenizes 10 MB")
def test_a_plan_estimates_large_data_until_it_has_a_cache(data, plan):
    dice = random.Random(0)
    sizes = sorted(int(dice.lognormvariate(4, 0.7)) + 1 for _ in range(12_000))
    rows = data.rows(
        *({"messages": talk(f"{n}?", "Some words. " * s)} for n, s in enumerate(sizes))
    )
    estimate, _ = plan(rows, "--gpu=aws:1xl4", "--epochs=1")
    assert "an estimate from a sample of" in str(estimate["warnings"])

    counted = data.json("stats", "--model=model", "--data", rows)
    assert not counted["found"]
    exact, _ = plan(rows, "--gpu=aws:1xl4", "--epochs=1")
    assert "a sample of" not in str(exact["warnings"])
    assert estimate["launch_argv"] == exact["launch_argv"]
    assert estimate["cost"]["training"] == pytest.approx(exact["cost"]["training"], rel=0.02)
