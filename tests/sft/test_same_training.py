# SPDX-License-Identifier: Apache-2.0
"""Model, data, flags and seed decide the training, and the hardware does not."""

import json
import math
import random
import shutil
import signal
from collections import Counter
from contextlib import closing
from statistics import fmean

import pytest
import torch
from shared.models.chat_fixtures import make_model, talk, write_rows
from transformers import AutoModelForCausalLM

from yeto._core.flags import TrainingFacts, automatic_training
from yeto.errors import YetoError
from yeto.learner.cli import main
from yeto.learner.data.feed import Ranges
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


def choose(mode="sft", examples=100_000, hidden_size=0, **flags):
    flags["model_kind" if mode == "diffusion" else "training_mode"] = mode
    facts = TrainingFacts(examples, hidden_size=hidden_size, sequences=examples / 4)
    return automatic_training({name: str(value) for name, value in flags.items()}, facts)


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


def test_the_rate_is_the_published_one_at_its_batch():
    assert choose(examples=100_000, hidden_size=2000).lr == 5e-4
    assert choose(examples=100_000, hidden_size=2000, tuning="full").lr == 5e-5
    assert choose(examples=100_000, hidden_size=2000, global_batch_size=32).lr == 5e-4


def test_a_width_that_the_config_leaves_out_sets_the_rate(inputs, tmp_path):
    model = shutil.copytree(inputs[1], tmp_path / "model")

    def rate(**config):
        (model / "config.json").write_text(json.dumps({"model_type": "gpt2", **config}))
        return data_of(["--model", str(model), *inputs[2:]], "").training.options.inner_lr

    assert rate() == rate(n_embd=768) > rate(n_embd=4096)


@pytest.mark.parametrize("mode", ["sft", "dpo", "kto", "diffusion"])
def test_the_automatic_rate_follows_the_batch_and_a_given_one_does_not(mode):
    small, large = (choose(mode, hidden_size=1024, batch_examples=batch).lr for batch in (8, 128))
    assert large / small == pytest.approx(2, rel=0.05)
    assert choose(mode, batch_examples=8, inner_lr=0.125).lr == 0.125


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


@pytest.mark.parametrize("flag", ["--global-batch-size 3", "--batch-tokens 700"])
def test_a_batch_in_sequences_or_tokens_gets_as_many_tokens_in_examples(inputs, flag):
    steps = steps_of(data_of(inputs, f"--epochs 8 --seq-len 256 {flag}"))[:-1]
    assert len({len(rows_of(step)) for step in steps}) == 1
    assert fmean(step.work.tokens for step in steps) == pytest.approx(730, rel=0.1)


@pytest.mark.parametrize(
    ("fleet", "devices"),
    [("", 1), ("--ranks 2", 2), ("--ranks 2 --seats 3 --exchange gradients", 6), ("--seats 2", 2)],
)
def test_micro_batch_and_accumulation_count_examples_as_in_trl(inputs, fleet, devices):
    data = data_of(inputs, f"--micro-batch-size 2 --gradient-accumulation-steps 4 {fleet}")
    assert data.training.batch == 2 * 4 * devices
    with closing(data.feed((0, 1), None)) as feed:  # A pass takes --micro-batch-size of these.
        assert {len(one.rows) for one in feed.next().bins} == {1}


def train_all(feed, steps=10**6):
    """The rows of each step, and what the syncer is told of them."""
    rows, told = [], []
    with closing(feed):
        while len(rows) < steps and (step := feed.next()):
            rows.append(rows_of(step))
            told += feed.done(step, skipped=False) or []
    return rows, told


def test_islands_that_merge_weights_share_the_rows_and_resume(inputs):
    data, trained = data_of(inputs, "--epochs 3 --seats 3"), Counter()
    for seat in range(3):
        whole, _ = train_all(data.feed((seat, 3), None))
        first, rest = (data.feed((seat, 3), None) for _ in range(2))
        begun, _ = train_all(first, steps=5)
        rest.restore(first.cursor())
        assert begun + train_all(rest)[0] == whole and len(whole) == data.training.steps
        trained.update(row for step in whole for row in step)
    assert trained == dict.fromkeys(range(ROWS), 3)
    with pytest.raises(YetoError, match="different data order"):
        data.feed((0, 3), None).restore(first.cursor())


def test_leased_rows_are_asked_for_again_when_all_are_trained(inputs):
    """What another island has lost comes when this one has nothing left."""
    grants = [(0, 30), (0, 0), (30, ROWS - 30)]

    def lease(rows, most):
        assert rows == ROWS
        first, count = grants.pop(0) if grants else (0, 0)
        if count > most:
            grants.insert(0, (first + most, count - most))
        return 0, first, min(count, most), 1

    rows, told = train_all(data_of(inputs, "--seats 2 --batch-examples 6").feed((0, 2), lease))
    assert sorted(row for step in rows for row in step) == list(range(ROWS))
    assert Ranges((first, first + count) for _, first, count, _ in told).pairs == [(0, ROWS)]


def test_ranks_get_similar_shares_of_a_step(inputs):
    step = steps_of(data_of(inputs, "--epochs 1 --batch-examples 64 --ranks 4"))[0]
    tokens = [one.tokens for one in step.bins]
    assert len(tokens) == 4 and max(tokens) < 1.05 * min(tokens)


def test_an_island_takes_a_part_of_its_share_at_once_and_more_if_its_gpus_need_it(inputs):
    flags = "--batch-examples 64 --exchange gradients --seats 2 --ranks 2 --micro-batch-size 1"
    training = data_of(inputs, f"--epochs 1 {flags}").training
    assert training.at_once == 4
    # A rank's share of 16 is never exceeded, and 7 at a time would make it 21.
    raised = [training.with_min_micro_batch(per_rank) for per_rank in (1, 7, 100)]
    assert [one.at_once for one in raised] == [4, 16, 32]


def test_an_island_continues_with_the_positions_that_a_fleet_left(inputs):
    dice, data = random.Random(0), data_of(inputs, "--epochs 2")
    for _ in range(20):
        trained = dice.sample(range(2 * ROWS), dice.randrange(2 * ROWS))
        with closing(data.feed((0, 1), None)) as feed:
            rows = Ranges((at, at + 1) for at in trained).by_epoch(ROWS)
            feed.restore(feed.cursor_after(rows))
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
