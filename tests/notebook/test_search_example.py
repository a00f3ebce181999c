# SPDX-License-Identifier: Apache-2.0
"""How the Optuna example handles failures, with mocks for Optuna and the runs."""

import runpy
import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from shared.paths import ROOT

from yeto.errors import YetoError

ERROR = YetoError("E_IO", "no answer")


@pytest.fixture
def example(monkeypatch):
    monkeypatch.setitem(sys.modules, "optuna", MagicMock())
    return runpy.run_path(str(ROOT / "examples/python/search_learning_rate.py"))


@pytest.fixture
def search(example, monkeypatch):
    def with_runs(runs, gpus, total_cost):
        monkeypatch.setattr("time.sleep", lambda _: None)
        monkeypatch.setattr("yeto.launch", MagicMock(side_effect=runs))
        monkeypatch.setattr("yeto.compare", lambda run: SimpleNamespace(runs=[run.row]))
        limits = dict(trials=9, trial_cost=1, total_cost=total_cost)
        return example["search"](MagicMock(), SimpleNamespace(config="", gpu=gpus, **limits))

    return with_runs


def make_run(state, *errors, code=0):
    run = MagicMock()
    run.status.side_effect = [*errors, {"state": state, "spent_usd": 1}]
    run.row = SimpleNamespace(state=state, exit=code, metric="loss", score=2)
    return run


def test_a_refused_launch_and_a_failed_status_spare_healthy_runs(search):
    run = make_run("SUCCEEDED", ERROR)
    assert search([run, ERROR, make_run("SUCCEEDED")], ["a", "b"], 2) == 2
    run.down.assert_not_called()


def test_two_trials_at_their_cost_limit_end_the_search(search):
    assert search([make_run("STOPPED", code=8) for _ in range(9)], ["a"], 9) == 2


@pytest.mark.parametrize(("state", "code"), [("STOPPED", 0), ("FAILED", 12)])
def test_a_trial_that_finished_early_or_got_worse_counts(search, state, code):
    assert search([make_run(state, code=code) for _ in range(9)], ["a"], 4) == 4


def test_an_interrupt_terminates_every_run(search):
    runs = [make_run("RUNNING", KeyboardInterrupt), make_run("RUNNING")]
    runs[0].down.side_effect = ERROR
    with pytest.raises(KeyboardInterrupt):
        search(runs, ["a", "b"], 2)
    runs[1].down.assert_called_once()


def test_validation_data_is_required_before_any_trial(example, tmp_path):
    config = tmp_path / "job.yaml"
    for line in ("val_rows: 10", "val-data: ./heldout.jsonl"):
        config.write_text(f"model: ./model\ndata: ./rows.jsonl\n{line}")
        example["require_validation_data"](str(config))
    config.write_text("model: ./model\ndata: ./rows.jsonl")
    with pytest.raises(SystemExit, match="no validation data"):
        example["require_validation_data"](str(config))
