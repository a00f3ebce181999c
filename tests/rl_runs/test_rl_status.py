# SPDX-License-Identifier: Apache-2.0
"""What the commands show of an RL run, whose syncer and islands are stand-ins."""

import json
import os
import sys
from pathlib import Path

import pytest
from shared.runs.cli_fakes import Run, Yeto, until, write_program


@pytest.fixture
def yeto(tmp_path):
    made = Yeto(str(Path(os.environ["YETO_BIN"]).resolve()), tmp_path)
    yield made
    made("down", "demo", "--timeout", "30")


def score(when, version, reward):
    return {"event": "rl_eval", "when": when, "version": version, "reward": reward, "k": 4}


def test_status_and_summary_show_rounds_and_rewards(yeto):
    flags = {"training-mode": "rl", "rl-sync-mode": "strict"}  # An async run would lack rounds.
    run = Run(yeto, flags=flags).reach("RUNNING", "TRAINING")
    metrics = run.folder / "islands/0/metrics.jsonl"
    until(lambda: metrics.exists() and metrics.stat().st_size, "the stand-in's own line")
    rows = [
        score("before", 0, 0.5),
        score("during", 2, 0.9),
        {"step": 3, "loss": None, "step_s": None, "progress": 0.25, "rl": {"reward": 0.625}},
        {"event": "rl_state", "round": 3, "rounds": 12, "waiting_for": "samples\x1b[2J"}
        | {"refusals": {"not_text": 3}},
        score("after", 3, 0.8),
    ]
    with metrics.open("a") as file:
        file.writelines(json.dumps({"ts": 2.0} | row) + "\n" for row in rows)
    status = yeto.status("demo")
    assert (status["global_step"], status["total_steps"], status["progress"]) == (3, 12, 0.25)
    assert (status["rl"]["reward"], status["rl"]["heldout_before"]["reward"]) == (0.625, 0.5)
    assert status["islands"][0]["role"] == "trainer"
    text = yeto("status", "demo").stdout
    assert "REWARD" in text and "ROLE" in text and "is waiting for samples␛" in text
    assert status["rl"]["refusals"] == {"not_text": 3} and "3 not_text" in text
    run.put("end", "0")
    run.reach("SUCCEEDED")
    summary = json.loads((run.output / "summary.json").read_text())
    rewards = [
        summary[f"heldout_reward_{key}"] for key in ("before", "after", "best", "best_round")
    ]
    assert rewards == [0.5, 0.8, 0.9, 2] and summary["rounds"] == 3
    text = yeto("status", "demo").stdout
    assert "0.800 after round 3 (pass@4 -), best 0.900" in text and "waiting" not in text


def test_earlier_scores_are_compared_with_the_newest_limit_reward(yeto):
    run = Run(yeto, flags={"training-mode": "rl"}).reach("RUNNING", "TRAINING")
    metrics = run.folder / "islands/0/metrics.jsonl"
    until(lambda: metrics.exists() and metrics.stat().st_size, "the stand-in's own line")
    last = score("after", 3, -1) | {"rescaled": {"before": -5, "best": -5}}
    with metrics.open("a") as file:
        for row in (score("before", 0, 0), score("during", 2, 0), last):
            print(json.dumps({"ts": 2.0} | row), file=file)
    run.put("end", "0")
    run.reach("SUCCEEDED")
    text = yeto("status", "demo").stdout
    assert "-5.000 before training" in text and "best -1.000" in text and "worse" not in text


def test_rl_commands_reach_python_with_the_runs_store(yeto):
    Run(yeto, flags={"training-mode": "rl", "rl-store": str(yeto.folder / "store")}).reach(
        "RUNNING"
    )
    real = {"YETO_PYTHON": sys.executable}
    listed = yeto("rl", "samples", "demo", "--failed", "--limit", "3", "-o", "json", env=real)
    assert json.loads(listed.stdout) == {"schema": "yeto.rl-samples/1", "samples": []}
    ledger = yeto("rl", "ledger", "demo", env=real)
    assert ledger.returncode == 66 and str(yeto.folder / "store") in ledger.stderr
    echo = {"YETO_PYTHON": str(write_program(yeto.folder / "echo", '#!/bin/sh\necho "$@"'))}
    (link := yeto.folder / "yeto-rl-export").symlink_to(yeto.program)
    exporter = Yeto(str(link), yeto.folder)
    words = exporter("demo", "--out", "there", "--version", "3", env=echo).stdout.split()
    assert words[:2] == ["-m", "yeto.rl.export"] and {"--out=there", "--version=3"} < set(words)
    assert exporter("--out", "there").returncode == 64


def test_rl_commands_refuse_other_runs_and_list_themselves(yeto):
    Run(yeto).reach("RUNNING")
    assert "demo is not an RL run" in yeto("rl", "ledger", "demo").stderr
    assert "rl" not in yeto.status("demo")
    assert "rl samples" in yeto("rl").stdout
    assert "did you mean yeto rl ledger" in yeto("rl", "ledgr").stderr
