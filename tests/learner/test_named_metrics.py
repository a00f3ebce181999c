# SPDX-License-Identifier: Apache-2.0
"""What a task adds to its tally reaches metrics.jsonl and W&B, counted once."""

import json
import math
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier
from types import SimpleNamespace

import pytest
import torch
from shared.training.scripted_island import handlers, lab

from yeto.bridge.wandb.rows import RowReader
from yeto.learner.evaluation.joint_evaluation import JointEvaluation
from yeto.learner.reporting.metrics import Window
from yeto.learner.tally import Tally
from yeto.learner.trainer import Score
from yeto.tasks.causal_lm.logprobs import TargetLogprobs
from yeto.tasks.causal_lm.loss import TargetLoss

assert handlers and lab  # fixtures


def test_a_metric_is_weighted_like_the_loss_and_a_retried_pass_counts_once(lab, monkeypatch):
    tally, honest, failed = Tally({"gap": ("double", "same")}), TargetLoss.__call__, []

    def counting(self, batch):
        loss = honest(self, batch)
        tally.add("same", loss.detach(), batch.weight_sum)
        tally.add("double", 2 * loss.detach(), batch.weight_sum)
        tally.add("never", 0, 0)
        tally.add("broken", math.nan)
        if (
            loss.requires_grad
            and not failed
            and "eval" in (lab.out / "0/metrics.jsonl").read_text()
        ):
            failed.append(True)
            raise torch.OutOfMemoryError("out of memory")
        return loss

    monkeypatch.setattr(TargetLoss, "tally", tally, raising=False)
    monkeypatch.setattr(TargetLoss, "__call__", counting)
    monkeypatch.delattr(TargetLogprobs, "example_losses")  # A task's loss need not have them.
    flags = "--local-steps=4", "--log-every=2", "--val-rows=4", "--eval-every=50"
    lines = [line for line in lab.run(*flags, folder="0") if "loss" in line]
    assert failed and {line.get("when") for line in lines} == {"before", "during", "after", None}
    for line in lines:
        wanted = {"same": line["loss"], "double": 2 * line["loss"], "gap": line["loss"]}
        assert line["metrics"] == pytest.approx(wanted, rel=1e-5)
    keys = {key for row in RowReader(lab.out / "no-tape", lab.out).read() for key in row.values}
    assert {"train/metrics/gap", "eval/metrics/gap"} <= keys


def test_a_snapshot_keeps_the_sums_since_the_last_line():
    window = Window(tally=Tally({"gap": ("a", "b")}, {"a": (6.0, 2.0), "b": (1.0, 1.0)}))
    state = json.loads(json.dumps(window.state()))
    assert Window.restored(state).tally.means() == {"a": 3, "b": 1, "gap": 2}
    del state["tally"]  # As earlier releases wrote it.
    assert Window.restored(state).tally.means() == {}


def test_ranks_add_their_held_out_metrics_but_not_a_pass_that_only_lends_weights(monkeypatch):
    monkeypatch.setattr(Score, "of_examples", lambda *_: Score(0, 0))
    batches = [SimpleNamespace(work=SimpleNamespace(tokens=n, weight=1)) for n in (1, 2, 9)]
    barrier, posted = Barrier(2, timeout=60), [None, None]

    def score(rank):
        def gather(value):
            posted[rank] = value
            barrier.wait()
            values = list(posted)
            barrier.wait()
            return values

        tally = Tally(sums={"length": (100, 1)})  # Left by a probe.
        trainer = SimpleNamespace(
            parameters=lambda: SimpleNamespace(sharded=True),
            splits_evaluation=True,
            split_heldout=lambda _: None,
            ranks_per_row=1,
            data=SimpleNamespace(heldout={"rows": batches}, digests=lambda: {"data": ""}),
            example_losses=lambda some: tally.add("length", some[0].work.tokens) or [[0.0]],
            take_tally=tally.take,
        )
        ranks = SimpleNamespace(rank=rank, size=2, gather=gather, share=lambda value: value)
        return JointEvaluation(trainer, ranks, SimpleNamespace(requested=False)).score().metrics

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(score, range(2))) == [{"length": 4}] * 2
