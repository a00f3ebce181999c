# SPDX-License-Identifier: Apache-2.0
"""Scores while a run trains: whose values, when, the best one kept, and an early end."""

import json
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from shared.combinations import VARIANT, variant
from shared.training.fake_boundary import FakeBoundary
from shared.training.loading import load, make_options
from shared.training.scripted_island import Lab, flags, handlers, lab, metrics_of, scripted

from yeto.errors import YetoError
from yeto.learner.automatic import choose_training
from yeto.learner.cli import main
from yeto.learner.data.training import Epoch
from yeto.learner.evaluation.eval_worker import worker_for
from yeto.learner.evaluation.evaluator import HINT, Evaluator
from yeto.learner.exchange.boundary import Alone
from yeto.learner.trainer import Score
from yeto.learner.versions.agenda import Agenda
from yeto.learner.versions.interval import Interval
from yeto.learner.versions.position import Position

assert handlers and lab  # fixtures


class Global(FakeBoundary):
    """Its public values are all `value`."""

    value = 0.5

    def __init__(self, merges: int = 4) -> None:
        super().__init__([])
        self._merges = merges

    def public_values(self, into: list[Any]) -> list[int]:
        for array in into:
            array[...] = self.value
        return [3, self._merges]


def state_of(loss=1.0):
    return loss, 0, 0


def agenda_of(evaluator, options):
    return Agenda(choose_training(options, Epoch(100, 1000)).options, evaluator, None)


def evaluated_steps(agenda, steps, total):
    found = []
    for now in (Position(step, step / total) for step in steps):
        if agenda.duty(now, may_pause=True).evaluates:
            agenda.finish(now, evaluated=True)
            found.append(now.step)
    return found


def judge_of(adapted: Any, options: Any, losses: list[float]) -> tuple[Evaluator, list[float]]:
    kept: list[float] = []
    left = iter(losses)
    options = choose_training(options, Epoch(100, 1000)).options
    return Evaluator(
        options, adapted, lambda: Score(next(left), 9), lambda best: not kept.append(best.loss)
    ), kept


def test_a_moved_island_does_not_replace_the_best_version_by_a_worse_one(tmp_path):
    best = tmp_path / "islands/0/best/adapter"
    best.mkdir(parents=True)
    (best / "yeto_manifest.json").write_text(json.dumps({"score": {"eval_loss": 2.0}}))
    options = replace(make_options("model", "rows"), run_dir=tmp_path, out_dir=best.parents[1])
    evaluator, kept = judge_of(None, options, [])
    evaluator.restore({"judged": 1, "lowest": 3.0})  # A snapshot from before that version.
    for loss in 2.5, float("nan"), 1.5:
        evaluator.consider(Score(loss, 9))
    assert kept == [1.5]


def test_the_runs_values_are_judged_and_the_islands_own_come_back(
    llama_folder: Path, rows_file: Path
) -> None:
    adapted, _, _ = load(make_options(llama_folder, rows_file))
    own = [tensor.detach().clone() for tensor in adapted.tensors]
    seen: list[torch.Tensor] = []

    def score() -> Score:
        seen[:] = [tensor.detach().clone() for tensor in adapted.tensors]
        return Score(1.0, 9)

    options = make_options(llama_folder, rows_file, "--eval-every=5")
    judge = Evaluator(options, adapted, score, lambda _: None)
    assert judge.evaluate(Global(), *state_of())["versions"] == [3, 4]
    assert all(bool((tensor == 0.5).all()) for tensor in seen)
    assert all(map(torch.equal, own, adapted.tensors))
    assert judge.evaluate(Alone(0), *state_of())["versions"] is None and all(
        map(torch.equal, own, seen)
    )


@VARIANT
@pytest.mark.parametrize("dies", [False, True])
def test_a_worker_gives_the_score_of_then_while_the_island_trains_on(
    lab: Lab, heldout_file: Path, capsys: pytest.CaptureFixture[str], dies: bool
) -> None:
    more = ["--val-data", str(heldout_file), "--local-steps", "8", "--eval-every", "50"]
    (wanted,) = [row for row in lab.run(*more, folder="inside") if row.get("when") == "during"]
    if dies:
        lab.patch.setattr("yeto.learner.evaluation.eval_worker.__name__", "yeto.no_such_module")
    rows = lab.run(*more, "--eval-worker")
    (found,) = [row for row in rows if row.get("when") == "during"]
    assert found["loss"] == pytest.approx(wanted["loss"], rel=1e-6)
    assert found["tokens_global"] == wanted["tokens_global"]
    assert rows[rows.index(found) - 1]["tokens"] > found["tokens_global"], "steps went on meanwhile"
    assert ("--eval-worker has exited" in capsys.readouterr().err) == dies
    weights = "adapter/adapter_model.safetensors"
    assert (lab.out / weights).read_bytes() == (lab.out / "inside" / weights).read_bytes()


def test_a_worker_needs_held_out_rows_the_whole_model_and_a_free_card(lab: Lab) -> None:
    given = (lab.model, lab.rows, "--eval-worker")
    with pytest.raises(YetoError, match="needs held-out rows"):
        make_options(*given)
    with pytest.raises(YetoError, match="exclude each other"):
        make_options(*given, "--val-rows=1", "--shard=fsdp")
    lab.patch.setattr(torch.cuda, "device_count", lambda: 2)
    card = torch.device("cuda")
    assert worker_for(make_options(*given, "--val-rows=1"), card) is not None
    assert worker_for(make_options(*given, "--val-rows=1", "--ranks=2"), card) is None


def test_a_score_is_not_lost_to_a_snapshot_or_a_worker_that_cannot_start(lab: Lab) -> None:
    options = make_options(lab.model, lab.rows, "--eval-worker", "--val-rows=1")
    adapted, _, _ = load(options)
    (judge, kept), (resumed, _) = judge_of(adapted, options, [2.0]), judge_of(adapted, options, [])
    lab.patch.setattr("sys.executable", str(lab.out / "no-python"))
    assert judge.evaluate(Alone(0), *state_of()) == {}
    agenda = agenda_of(resumed, options)
    agenda.restore(agenda_of(judge, options).state())
    assert evaluated_steps(agenda, [1, 2], 100) == [1]
    assert not judge.await_worker(lambda: True) and judge.await_worker(lambda: False)
    assert judge.collect()["loss"] == 2.0 and kept == [2.0]


@pytest.mark.parametrize(
    ("flag", "first", "longer"),
    [
        ("--eval-every=30%", [6, 12, 18], [24, 36]),
        ("--eval-steps=0.3", [6, 12, 18], [24, 36]),
        ("--eval-steps=7", [7, 14], [21, 28, 35]),
    ],
)
def test_the_interval_holds_when_a_run_is_made_longer(flag, first, longer):
    options = make_options("model", "rows", "--val-rows=1", flag)
    agenda, resumed = (agenda_of(judge_of(None, options, [])[0], options) for _ in "ab")
    assert evaluated_steps(agenda, range(21), 20) == first
    resumed.restore(agenda.state())
    assert evaluated_steps(resumed, range(20, 41), 40) == longer


@pytest.mark.parametrize(
    "interval",
    [Interval(steps=20), Interval(share=0.2), Interval(epochs=0.5), Interval(share=1e-3)],
)
@pytest.mark.parametrize("steps", [100, 84.3])
def test_an_interval_knows_how_often_it_will_be_due(interval, steps):
    at = [Position(step, step / steps, 3 * step / steps) for step in range(101) if step < steps]
    due = [now for before, now in pairwise(at) if interval.is_due(before, now)]
    assert [interval.times_left(now) for now in due] == list(reversed(range(len(due))))


@pytest.mark.parametrize("more", [[], pytest.param(["--eval-worker"], marks=VARIANT)])
def test_each_saved_version_is_scored_once(lab, heldout_file, more):
    intervals = "--local-steps=7", "--eval-steps=2", "--save-steps=3"
    rows = lab.run(f"--val-data={heldout_file}", *intervals, *more)
    scores = [(row["at_step"], row["loss"]) for row in rows if row.get("when") == "during"]
    assert [step for step, _ in scores] == [2, 3, 4, 6]
    for step in 3, 6:
        manifest = json.loads((lab.out / f"versions/step-{step:09}/yeto_manifest.json").read_text())
        assert manifest["score"]["eval_loss"] == dict(scores)[step]


def test_the_score_of_a_saved_version_can_be_the_best_but_uses_no_patience(lab):
    options = make_options(lab.model, lab.rows, "--val-rows=1", "--early-stop=patience=1")
    judge, kept = judge_of(load(options)[0], options, [3.0, 4.0, 2.0])
    saved = []
    for is_scheduled in True, False, False:
        judge.evaluate(Alone(0), *state_of(), saved.append, is_scheduled)
        assert not judge.has_enough
    assert kept == [3.0, 2.0] and [score.loss for score in saved] == [3.0, 4.0, 2.0]


def test_the_best_is_kept_and_patience_ends(llama_folder: Path, rows_file: Path) -> None:
    more = ["--val-rows", "1", "--early-stop", "patience=2,min-delta=0.1"]
    options = make_options(llama_folder, rows_file, *more)
    adapted, _, _ = load(options)
    judge, kept = judge_of(adapted, options, [3.0, 2.5, 2.45, 2.0, 2.2, 1.95])
    enough = [judge.evaluate(Alone(0), *state_of()) and judge.has_enough for _ in range(6)]
    assert kept == [3.0, 2.5, 2.45, 2.0, 1.95], "min-delta is for patience alone"
    assert enough == [False, False, False, False, False, True]


def test_a_run_that_gets_worse_while_islands_get_better_has_a_hint(
    llama_folder: Path, rows_file: Path
) -> None:
    options = make_options(llama_folder, rows_file)
    adapted, _, _ = load(options)
    judge, _ = judge_of(adapted, options, [2.0, 2.2, 2.4, 2.3])
    losses = 1.0, 0.9, 1.1, 0.5
    events = [judge.evaluate(Global(i), *state_of(loss)) for i, loss in enumerate(losses)]
    assert [event.get("hint") for event in events] == [None, HINT, None, None]
    assert not judge.evaluate(Global(3), *state_of()), "nothing was merged since"


def test_sources_are_scored_apart(
    llama_folder: Path, rows_file: Path, heldout_file: Path, tmp_path: Path
) -> None:
    more = ["--data", str(heldout_file), "--val-rows", "6", "--local-steps", "1"]
    assert main(flags(llama_folder, rows_file, tmp_path, *more)) == 0
    scores = [row for row in metrics_of(tmp_path) if row.get("event") == "eval"]
    assert [score["when"] for score in scores] == ["before", "after"]
    for score in scores:
        parts = score["sources"]
        assert set(parts) == {rows_file.name, heldout_file.name}
        assert sum(part["targets"] for part in parts.values()) == score["targets"]
        mean = sum(part["loss"] * part["targets"] for part in parts.values()) / score["targets"]
        assert mean == pytest.approx(score["loss"], rel=1e-6)


@VARIANT
def test_an_island_alone_ends_early_and_keeps_its_best(
    llama_folder: Path,
    rows_file: Path,
    heldout_file: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    losses = iter([9.0, 5.0, 4.0, 6.0, 6.0])  # before, three times during, after
    monkeypatch.setattr(Score, "of_examples", lambda *_: Score(next(losses), 75))
    more = ["--val-data", str(heldout_file), "--epochs", "9", "--eval-every", "10", "--inner-lr"]
    stop = ["--early-stop", "patience=2,min-delta=100"]
    assert main(flags(llama_folder, rows_file, tmp_path, *more, "0.02", *stop)) == 0
    rows = metrics_of(tmp_path)
    scores = [row for row in rows if row.get("when") == "during"]
    assert len(scores) == 3, "two are not better than the first by so much"
    assert max(row["step"] for row in rows if "step" in row) < 25
    manifest = json.loads((tmp_path / "best" / "adapter" / "yeto_manifest.json").read_text())
    assert manifest["score"]["eval_loss"] == scores[1]["loss"] == 4.0
    assert manifest["run"]["tokens"] == scores[1]["tokens_global"]
    name = "adapter_model.safetensors"
    best, last = (
        load_file(tmp_path / "best" / "adapter" / name),
        load_file(tmp_path / "adapter" / name),
    )
    assert any(not torch.equal(best[key], last[key]) for key in best)


@pytest.mark.parametrize(
    ("more", "during"),
    [
        ("--local-steps=20", 1),
        variant("--local-steps=20 --eval-rows=2", 6),
        variant("--local-steps=20 --eval-every=5", 19),
        variant("--local-steps=20 --early-stop=patience=99", 19),
    ],
)
def test_automatic_validation_takes_a_share_of_the_trained_tokens(lab, heldout_file, more, during):
    rows = lab.run("--val-data", str(heldout_file), *more.split())
    scores = [row for row in rows if row.get("event") == "eval"]
    assert (scores[0]["when"], scores[-1]["when"]) == ("before", "after")
    assert len(scores) == during + 2
    best = json.loads((lab.out / "best/adapter/yeto_manifest.json").read_text())
    assert best["score"]["eval_loss"] == min(row["loss"] for row in scores[1:])


@pytest.mark.parametrize(
    ("flags", "every"),
    [
        ("", 5),
        ("--save-steps=25", 5),
        ("--save-steps=24", 6),
        ("--save-steps=2", 6),
        ("--save-steps=31", 5),
        ("--save-epochs=0.28", 7),
    ],
)
def test_the_automatic_interval_is_in_steps_and_fits_the_saved_versions(flags, every):
    given = "--val-rows=1", "--batch-examples=4", "--local-steps=85", *flags.split()
    options = make_options("model", "rows", *given)
    agenda = agenda_of(judge_of(None, options, [])[0], options)
    assert evaluated_steps(agenda, range(86), 85) == list(range(every, 85, every))


def test_a_run_with_a_controller_is_asked_to_finish(
    llama_folder: Path,
    rows_file: Path,
    heldout_file: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    scripted(monkeypatch, drain_after=12)
    more = ["--val-data", str(heldout_file), "--local-steps", "15", "--eval-every", "20"]
    more += ["--early-stop", "patience=1", "--syncer", "h:1", "--run-dir", str(tmp_path)]
    assert main(flags(llama_folder, rows_file, tmp_path / "out", *more)) == 0
    request = json.loads((tmp_path / "STOP").read_text())
    assert request["mode"] == "finish" and request["by"] == "early stop"
    rows = metrics_of(tmp_path / "out")
    scores = [row for row in rows if row.get("when") == "during"]
    assert [row["versions"] for row in scores] == [[3], [6]]
    assert len({row["loss"] for row in scores}) == 1, "always of the same global values"
    assert np.isfinite(scores[0]["loss"]) and rows[-2]["step"] == 12
