# SPDX-License-Identifier: Apache-2.0
"""Held-out scores row by row: their values, which runs pair up, and those of the start."""

import json
import math

import pytest
import torch
from peft import PeftModel
from shared.combinations import VARIANT, variant
from shared.training.forked_ranks import together
from shared.training.scripted_island import flags, handlers, lab, metrics_of
from shared.training.snapshots import KILLED, island
from transformers import AutoModelForCausalLM

from yeto.backends.torch.trainer import TorchTrainer
from yeto.learner.batches import Step
from yeto.learner.cli import main
from yeto.learner.evaluation.row_scores import (
    ROWS_MAX,
    RowPart,
    RowScores,
    scores_from_json,
    scores_to_json,
)
from yeto.learner.options import parse
from yeto.learner.ranks import Ranks

assert handlers and lab  # fixtures

BOS = 267
# Row n has n + 3 targets, by which its entry is found.
ROWS = [[BOS, *(40 + (n * i) % 7 for i in range(n + 5))] for n in range(9)]


def labels(row):
    return [-100] * 3 + row[3:]


def validation_flag(folder, lines):
    (folder / "held.jsonl").write_text("\n".join(map(json.dumps, lines)))
    return f"--val-data={folder / 'held.jsonl'}"


def heldout_flag(folder, rows=ROWS):
    return validation_flag(folder, [{"input_ids": row, "labels": labels(row)} for row in rows])


def heldout_of(out):
    return json.loads((out / "adapter/yeto_manifest.json").read_text())["score"]["heldout"]


def start_of(out):
    return heldout_of(out)["start"]["loss"]


@torch.no_grad()
def assert_totals(model, scores):
    expected = {}
    for row in ROWS:
        loss = model(input_ids=torch.tensor([row]), labels=torch.tensor([labels(row)])).loss
        expected[len(row) - 3] = float(loss) * (len(row) - 3)
    found = dict(zip(scores["weights"], scores["totals"], strict=True))
    assert found == pytest.approx(expected, rel=1e-5)


def test_transformers_reproduces_each_row(llama_folder, rows_file, tmp_path):
    inputs = [f"--model={llama_folder}", f"--data={rows_file}", heldout_flag(tmp_path)]
    assert main([*inputs, f"--out-dir={tmp_path}", "--local-steps=3"]) == 0
    heldout, model = heldout_of(tmp_path), AutoModelForCausalLM.from_pretrained(llama_folder)
    assert_totals(model, heldout["start"]["loss"])
    assert_totals(PeftModel.from_pretrained(model, tmp_path / "adapter"), heldout["scores"]["loss"])
    before, *during, after = [one for one in metrics_of(tmp_path) if one.get("event") == "eval"]
    assert (before["row_scores"], after["row_scores"]) == (heldout["start"], heldout["scores"])
    assert before["row_scores"] != after["row_scores"]
    assert not any("row_scores" in one for one in during)
    assert RowScores(**heldout["scores"]["loss"]).mean == pytest.approx(after["loss"], rel=1e-6)


def test_the_loss_is_the_mean_over_targets_and_the_model_trains_on(
    llama_folder, rows_file, tmp_path
):
    inputs = [f"--model={llama_folder}", f"--data={rows_file}", heldout_flag(tmp_path)]
    trainer = TorchTrainer(parse([*inputs, f"--out-dir={tmp_path}", "--packing=off"]), Ranks())
    trainer.prepare(lambda event: None)
    score = trainer.score()
    (batches,) = trainer.data.heldout.values()
    apart = [(trainer.evaluate([Step([one])]), one.targets) for b in batches for one in b.bins]
    assert score.targets == sum(count for _, count in apart) == sum(len(row) - 3 for row in ROWS)
    assert score.loss == pytest.approx(sum(v * n for v, n in apart) / score.targets, rel=1e-6)
    assert trainer.parameters().model.training


@pytest.mark.parametrize(
    "more",
    [
        "--seed=7 --inner-lr=0.1 --micro-batch-size=3 --packing=on",
        variant("--ranks=2 --shard=fsdp --packing=on"),
        variant("--ranks=2 --context-parallel=2"),
    ],
)
def test_runs_pair_up_whatever_their_settings(lab, more):
    common = heldout_flag(lab.out), "--eval-rows=6", "--local-steps=1", "--seq-len=64"
    line = flags(lab.model, lab.rows, lab.out / "other", *common, *more.split())
    ranks = 2 if "--ranks" in more else 1
    assert together(line, ranks) == [0] * ranks
    lab.run(*common)
    one, other = start_of(lab.out), start_of(lab.out / "other")
    assert len(one["totals"]) == 6
    assert other == one | {"totals": pytest.approx(one["totals"], rel=1e-5)}


@VARIANT
def test_the_digest_follows_the_rows_and_not_their_order(lab):
    digests = []
    for name, rows in ("a", ROWS), ("b", ROWS[::-1]), ("c", [[*ROWS[0][:-1], 50], *ROWS[1:]]):
        lab.run(heldout_flag(lab.out, rows), "--local-steps=1", folder=name)
        digests.append(start_of(lab.out / name)["rows"])
    assert digests[0] == digests[1] != digests[2]


def test_the_windows_of_a_row_are_one_entry(lab):
    held = validation_flag(lab.out, [{"text": "word " * n} for n in (100, 200)])
    lab.run(held, "--seq-len=64", "--overlong=split", "--local-steps=1")
    weights = start_of(lab.out)["weights"]
    assert len(weights) == 2 and min(weights) > 64


@pytest.mark.parametrize("kill", [variant(1), 2], ids=["before the first snapshot", "after it"])
def test_the_start_survives_a_kill(llama_folder, rows_file, tmp_path, kill):
    line = flags(llama_folder, rows_file, tmp_path, heldout_flag(tmp_path), "--local-steps=3")
    assert island(line, kill=kill) == KILLED
    assert island(line) == 0
    (before,) = [one for one in metrics_of(tmp_path) if one.get("when") == "before"]
    assert heldout_of(tmp_path)["start"] == before["row_scores"]


def test_any_island_publishes_the_start_and_the_tape_gets_no_rows(lab):
    more = heldout_flag(lab.out), "--seats=2", "--seat=1"
    boundary, lines = lab.join(*more, seat=1, drain_after=2)
    assert_totals(AutoModelForCausalLM.from_pretrained(lab.model), start_of(lab.out))
    assert not any(one.get("when") == "before" for one in lines)
    assert "row_scores" not in str(boundary.metrics) and "after" in str(boundary.metrics)


def test_further_rows_are_added_in_turn():
    scores = RowScores.of_parts((RowPart(n, f"{n:05}", 2), n) for n in range(ROWS_MAX + 1))
    assert (scores.totals[:2], scores.weights[:2]) == ([ROWS_MAX, 1], [4, 2])
    assert len(scores.totals) == ROWS_MAX and scores.mean == ROWS_MAX / 4


def test_a_loss_that_is_not_finite_is_valid_json():
    text = json.dumps(scores_to_json({"loss": RowScores("", [math.nan], [1])}), allow_nan=False)
    assert scores_from_json(json.loads(text))["loss"].mean == math.inf
