# SPDX-License-Identifier: Apache-2.0
"""Model, data, flags and seed decide the training, and the hardware does not."""

import json
import math
import random
import shutil
import signal
from collections import Counter
from contextlib import closing

import pytest
import torch
from shared.models.chat_fixtures import make_model, talk, write_rows
from transformers import AutoModelForCausalLM

from yeto._core.flags import TrainingRequest, automatic_training, kind_of
from yeto.learner.cli import main
from yeto.learner.data.fixed_feed import Ranges
from yeto.learner.data.fixed_training import with_min_micro_batch
from yeto.learner.dataset import open_dataset
from yeto.learner.options import parse
from yeto.learner.process.signals import SIGNALS
from yeto.learner.reporting.metrics import read_metrics
from yeto.learner.token_data import TokenData

ROWS = 67


@pytest.fixture(autouse=True)
def handlers():
    """Puts back the signal handlers that an island installs."""
    before = [(number, signal.getsignal(number)) for number in SIGNALS]
    yield
    for number, handler in before:
        signal.signal(number, handler)


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder, dice = tmp_path_factory.mktemp("same"), random.Random(0)
    rows = [talk(f"Say {i}.", "very " * dice.randrange(12) + "well") for i in range(ROWS)]
    model, data = make_model(folder / "model"), write_rows(folder / "rows.jsonl", rows)
    return ["--model", str(model), "--data", str(data), "--cache-dir", str(folder / "cache")]


def data_of(inputs, flags, packing=True):
    options = parse([*inputs, "--check", *flags.split()])
    return TokenData(options, open_dataset(options), packing)


def steps_of(data):
    with closing(data.feed((0, 1), None)) as feed:
        return list(iter(lambda: feed.take(data.training.batch), None))


def rows_of(step):
    return sorted(row for one in step.bins for row in one.rows)


def choose(mode="sft", **facts):
    request = TrainingRequest()
    for name, value in facts.items():
        setattr(request, name, value)
    return automatic_training(kind_of(mode, ""), request)


@pytest.mark.parametrize(
    ("mode", "examples", "batch", "epochs"),
    [
        ("sft", 6, 1, 2),
        ("sft", 200, 4, 2),
        ("kto", 24_000, 48, 1),
        ("sft", 100_000, 128, 1),
        ("dpo", 400_000, 256, 1),
        ("sft", 10**8, 512, 1),
        ("diffusion", 20, 1, 75),
        ("diffusion", 10**6, 128, 1),
    ],
)
def test_the_data_decides_batch_and_epochs(mode, examples, batch, epochs):
    choice = choose(mode, examples=examples)
    assert (choice.batch, choice.epochs) == (batch, epochs)
    assert choice.steps == math.ceil(examples * epochs / batch)


def test_the_rate_is_the_published_one_at_its_batch():
    assert choose(examples=100_000, hidden_size=2000).lr == 5e-4
    assert choose(examples=100_000, hidden_size=2000, is_full_tuning=True).lr == 5e-5
    assert choose(examples=100_000, hidden_size=2000, sequences=25_000, batch=32).lr == 5e-4


def test_a_width_that_the_config_leaves_out_sets_the_rate_since_recipe_5(inputs, tmp_path):
    model = shutil.copytree(inputs[1], tmp_path / "model")

    def rate(version, **config):
        (model / "config.json").write_text(json.dumps({"model_type": "gpt2", **config}))
        flags = f"--recipe-version {version}"
        return data_of(["--model", str(model), *inputs[2:]], flags).training.options.inner_lr

    assert rate(5) == rate(5, n_embd=768) == rate(4, n_embd=768)
    assert rate(4) == rate(4, n_embd=4096) < rate(5)


@pytest.mark.parametrize("mode", ["sft", "dpo", "kto", "diffusion"])
def test_the_automatic_rate_follows_the_batch_and_a_given_one_does_not(mode):
    small, large = (choose(mode, examples=10**5, batch=batch).lr for batch in (8, 128))
    assert large / small == pytest.approx(2, rel=0.05)
    assert choose(mode, examples=10**5, batch=8, lr=0.125).lr == 0.125


@pytest.mark.parametrize("batch", ["", "--batch-examples 13", "--global-batch-size 3"])
def test_every_machine_trains_the_same_batches_at_the_same_rate(inputs, batch):
    flags = f"--epochs 2.5 --seq-len 128 {batch}"
    one = data_of(inputs, flags)
    expected = list(map(rows_of, steps_of(one)))
    assert len(expected) == one.training.steps
    for machine, packing in ("--ranks 8", True), ("--exchange gradients --seats 6", False):
        other = data_of(inputs, f"{flags} {machine}", packing)
        assert other.training.options.inner_lr == one.training.options.inner_lr
        assert list(map(rows_of, steps_of(other))) == expected


@pytest.mark.parametrize("packing", ["on", "off"])
def test_a_batch_in_examples_has_that_many_whatever_the_packing(inputs, packing):
    flags = f"--epochs 2 --seq-len 128 --batch-examples 20 --packing {packing}"
    steps = steps_of(data_of(inputs, flags, packing == "on"))
    assert [len(rows_of(step)) for step in steps] == [20] * 6 + [14]
    assert max(one.tokens for step in steps for one in step.bins) <= 128


def test_packed_epochs_have_each_row_once_and_equally_many_positions(inputs):
    for seed in range(8):
        flags = f"--epochs 12 --seq-len 128 --grad-accum 1 --pack-lookahead 1 --seed {seed}"
        data = data_of(inputs, flags)
        steps, size = steps_of(data), data.training.survey["bins"]
        assert all(0 < one.tokens <= 128 for step in steps for one in step.bins)
        for epoch in range(12):
            rows = [row for step in steps[epoch * size :][:size] for row in rows_of(step)]
            assert Counter(rows) == Counter(range(ROWS))


def test_ranks_get_similar_shares_of_a_step(inputs):
    step = steps_of(data_of(inputs, "--epochs 1 --batch-examples 64 --ranks 4"))[0]
    tokens = [one.tokens for one in step.bins]
    assert len(tokens) == 4 and max(tokens) < 1.05 * min(tokens)


def test_an_island_takes_a_part_of_its_share_at_once_and_more_if_its_gpus_need_it(inputs):
    flags = "--batch-examples 64 --exchange gradients --seats 2 --ranks 2 --micro-batch-size 1"
    training = data_of(inputs, f"--epochs 1 {flags}").training
    assert training.samples_at_once == 4
    # A rank's share of 16 is never exceeded, and 7 at a time would make it 21.
    raised = [with_min_micro_batch(training, per_rank) for per_rank in (1, 7, 100)]
    assert [one.samples_at_once for one in raised] == [4, 16, 32]


def test_an_island_continues_with_the_positions_that_a_fleet_left(inputs):
    dice, data = random.Random(0), data_of(inputs, "--epochs 2")
    for _ in range(20):
        trained = dice.sample(range(2 * ROWS), dice.randrange(2 * ROWS))
        with closing(data.feed((0, 1), None)) as feed:
            rows = Ranges((at, at + 1) for at in trained).by_epoch(ROWS)
            feed.go_on(feed.cursor_after(rows), positions=True)
            while step := feed.next():
                trained += step.positions
                feed.done(step, skipped=False)
            assert feed.rows_done() == [(0, 0, ROWS), (1, 0, ROWS)]
        assert sorted(trained) == list(range(2 * ROWS))


def test_a_row_whose_loss_is_not_finite_takes_no_other_row_with_it(tmp_path):
    model = make_model(tmp_path / "model")
    broken = AutoModelForCausalLM.from_pretrained(model)
    broken.config.tie_word_embeddings = False
    broken.lm_head.weight = torch.nn.Parameter(broken.lm_head.weight.clone())
    broken.get_input_embeddings().weight.data[205] = math.nan
    broken.save_pretrained(model)
    rows = (json.dumps({"input_ids": [200 + i, 30, 31, 32]}) + "\n" for i in range(64))
    (tmp_path / "rows.jsonl").write_text("".join(rows))
    flags = f"--model={model} --data={tmp_path}/rows.jsonl --batch-examples=16 --epochs=1"
    assert main([*flags.split(), f"--out-dir={tmp_path}", f"--cache-dir={tmp_path}/cache"]) == 0
    lines = read_metrics(tmp_path / "metrics.jsonl")
    (event,) = (line for line in lines if line.get("event") == "non_finite")
    assert event["rows"] == [f"{tmp_path}/rows.jsonl:6"]
    last = [line for line in lines if "event" not in line][-1]
    assert (last["step"], last["tokens"]) == (4, 63 * 5)  # Each row also gets a BOS token.
