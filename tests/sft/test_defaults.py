# SPDX-License-Identifier: Apache-2.0
"""What is chosen from the data where no flag says it: step size, epochs, progress and warnings."""

import io
import json
import random
import re
import signal
from pathlib import Path

import pytest
from shared.combinations import VARIANT, variant
from shared.models.chat_fixtures import make_model, talk, write_rows

from yeto.learner.automatic import choose_training
from yeto.learner.base import open_model
from yeto.learner.checks.check import check_inputs
from yeto.learner.cli import main
from yeto.learner.data.training import Epoch
from yeto.learner.dataset import open_dataset
from yeto.learner.options import parse
from yeto.learner.process.signals import SIGNALS
from yeto.learner.reporting.metrics import Progress, read_metrics
from yeto.learner.token_data import TokenData


@pytest.fixture(autouse=True)
def handlers():
    """Puts back the signal handlers that an island installs."""
    before = [(number, signal.getsignal(number)) for number in SIGNALS]
    yield
    for number, handler in before:
        signal.signal(number, handler)


@pytest.fixture(scope="module")
def inputs(tmp_path_factory) -> list[str]:
    """A tiny model and 200 rows of different lengths."""
    folder, rng = tmp_path_factory.mktemp("defaults"), random.Random(0)
    rows = [talk(f"Say {i}.", "very " * rng.randrange(6) + "well") for i in range(200)]
    model, data = make_model(folder / "model"), write_rows(folder / "rows.jsonl", rows)
    return ["--model", str(model), "--data", str(data), "--cache-dir", str(folder / "cache")]


def check(inputs, flags: str) -> dict:
    options = parse([*inputs, "--check", *flags.split()])
    return check_inputs(options, open_model(options, fetch_weights=False))


def steps_of(inputs, flags: str, packing: bool = True, share=(0, 1)) -> list:
    options = parse([*inputs, "--check", *flags.split()])
    feed = TokenData(options, open_dataset(options), packing).feed(share, None)
    out = []
    while step := feed.next():
        out.append(step)
        feed.done(step, skipped=False)
    feed.close()
    return out


def rows_in(steps) -> int:
    return sum(len(one.rows) for step in steps for one in step.bins)


def train(inputs, out: Path, flags: str) -> list[dict]:
    assert main([*inputs, "--out-dir", str(out), "--log-every", "1", *flags.split()]) == 0
    return [row for row in read_metrics(out / "metrics.jsonl") if "event" not in row]


@pytest.mark.parametrize(
    ("islands", "packing"), [(1, False), (2, True), variant(8, True), variant(8, False)]
)
def test_each_island_makes_as_many_steps_as_announced_and_as_trl(inputs, islands, packing):
    flags = f"--epochs auto --seats {islands}"
    found = check(inputs, flags)
    made = [steps_of(inputs, flags, packing, (seat, islands)) for seat in range(islands)]
    epochs = 2 if islands <= 2 else 3
    assert found["epochs"] == epochs and sum(map(rows_in, made)) == 200 * epochs
    assert "too short" not in " ".join(found["warnings"])
    for steps in made:
        assert len(steps) >= (75 if islands < 8 else 60)
        assert len(steps) == pytest.approx(found["steps"], rel=0.15)


def test_a_model_that_cannot_pack_gets_steps_of_as_many_tokens(inputs):
    flags = "--epochs 1 --global-batch-size 2 --seq-len 512"
    assert len(steps_of(inputs, flags, packing=False)) == check(inputs, flags)["steps"]


@pytest.mark.parametrize(
    ("rows", "length", "flags", "examples"),
    [
        (6, 40, "", 1),
        (200, 100, "", 2),
        (200, 100, "--micro-batch-size 8", 8),
        (20_000, 100, "", 20),
        (1_000_000, 128, "--ranks 8", 4 * 8 * 2048 // 128),
    ],
)
def test_with_weights_steps_grow_up_to_four_sequences_per_device(rows, length, flags, examples):
    options = parse(["--model", "m", "--data", "d", "--check", "--seats", "2", *flags.split()])
    assert choose_training(options, Epoch(rows, rows * length)).at_once == examples


@pytest.mark.parametrize("packing", [True, False])
def test_given_batch_flags_are_obeyed(inputs, packing):
    steps = steps_of(inputs, "--epochs 1 --grad-accum 5", packing)
    assert [rows_in([step]) for step in steps] == [5] * 40


@pytest.mark.parametrize(("epochs", "rows"), [("0.25", 50), ("1.5", 300), ("2.0", 400)])
def test_a_fraction_of_an_epoch_is_that_share_of_the_rows(inputs, epochs, rows):
    assert rows_in(steps_of(inputs, f"--epochs {epochs}")) == rows


@pytest.mark.parametrize(
    ("flags", "advice"),
    [
        ("--epochs 1 --grad-accum 40", "raise --epochs, or use a smaller batch"),
        ("--epochs 0.1", "raise --epochs"),
        ("--max-steps 3", "about 3 optimizer steps; raise --local-steps"),
        ("--max-steps 30 --warmup-steps 100", "never reaches its peak"),
    ],
)
def test_a_run_that_is_too_short_to_learn_gets_a_warning(inputs, flags, advice):
    assert any(advice in warning for warning in check(inputs, flags)["warnings"])


@pytest.mark.parametrize("packing", ["auto", variant("off")])
def test_the_rate_reaches_its_peak_and_progress_its_end(inputs, tmp_path, capsys, packing):
    steps = train(inputs, tmp_path, f"--epochs 0.3 --packing {packing}")
    out = capsys.readouterr().out
    assert steps[0]["lr"] > 2e-3 and max(row["lr"] for row in steps) > 0.98 * 3.1e-3
    assert "training: 0.3 epochs, about " in out and "peak learning rate 0.0031, 3 % warmup" in out
    shown = re.findall(r"^step (\d+)/(\d+) (\d+)%", out, re.M)
    assert all(int(step) <= int(total) for step, total, _ in shown)
    assert shown[-1] == (str(len(steps)), str(len(steps)), "100")
    assert all(0 < row["progress"] <= 1 and row["eta_s"] >= 0 for row in steps)


@pytest.mark.parametrize(("made", "total"), [(50, 100), (25, 75), (90, 140)])
def test_progress_is_the_runs_whatever_share_an_island_gets(made, total):
    screen = io.StringIO()
    line = {"step": made, "loss": 1, "lr": 1, "target_tok_s": 1, "tokens": 1}
    Progress(100, screen).step(line | {"progress": 0.5, "eta_s": 75}, 2, [])
    assert screen.getvalue().startswith(f"step {made}/{total} 50% ")
    assert "eta 01:15" in screen.getvalue()


@VARIANT
def test_short_steps_resume_exactly_and_with_other_ranks(inputs, tmp_path):
    flags = "--schedule constant --warmup 0"
    whole = train(inputs, tmp_path / "whole", f"{flags} --max-steps 6")
    train(inputs, tmp_path, f"{flags} --max-steps 3")
    resumed = train(inputs, tmp_path, f"{flags} --max-steps 6")
    assert [row["loss"] for row in resumed] == [row["loss"] for row in whole]

    one, two = (parse([*inputs, "--check", "--epochs", "1", "--ranks", n]) for n in "12")
    before, after = (TokenData(options, open_dataset(options), True) for options in (one, two))
    after.feed((0, 1), None).restore(before.feed((0, 1), None).cursor())


@pytest.mark.parametrize(
    ("fleet", "exchange"),
    [
        ("", "gradients"),
        ("--seats 8 --ranks 2", "weights"),
        ("--seats 3 --ranks 2", "gradients"),
    ],
)
def test_the_global_batch_and_epochs_do_not_depend_on_the_fleet(inputs, fleet, exchange):
    flags = f"--epochs auto --seq-len 128 --exchange {exchange} {fleet}"
    found = check(inputs, flags)
    assert found["gradient_batch_samples"] == 4
    if exchange == "gradients":
        assert (found["epochs"], found["steps"]) == (2, 100)
    assert check(inputs, f"{flags} --batch-examples 7")["gradient_batch_samples"] == 7


def test_batch_flags_count_one_island_or_all(inputs):
    found = check(inputs, "--seq-len 128 --seats 3 --ranks 2 --grad-accum 2")
    assert found["gradient_batch_samples"] == 12
    for seats, size in (1, 6), (3, 2):
        flags = f"--epochs 1 --packing off --global-batch-size 6 --seats {seats}"
        assert rows_in(steps_of(inputs, flags, share=(0, seats))[:1]) == size


@VARIANT
def test_without_a_syncer_the_exchange_is_neither_used_nor_recorded(inputs, tmp_path, capsys):
    assert len(train(inputs, tmp_path, "--max-steps 2 --exchange gradients")) == 2
    (file,) = tmp_path.glob("snapshots/step-*/MANIFEST.json")
    manifest = json.loads(file.read_text())
    assert not {"exchange", "global_batch_size"} & {*manifest["flags"], *manifest["recipe"]}
    for flags, message in (
        ("--global-batch-size 2", "settings differ from the snapshot's"),
        ("--exchange gradients --syncer @none --run-id r --token-file none", "exchanges weights"),
    ):
        assert main([*inputs, f"--out-dir={tmp_path}", *flags.split()]) == 64
        assert message in capsys.readouterr().err


def test_a_backend_with_only_its_own_step_cannot_exchange_gradients(inputs, monkeypatch, capsys):
    from yeto.backends.torch import trainer

    class OwnStep(trainer.TorchTrainer):
        def step(self, batch, lr):
            return super().step(batch, 2 * lr)

    monkeypatch.setattr(trainer, "TRAINER", OwnStep)
    assert main([*inputs, "--check", "--exchange=gradients"]) == 64
    assert "does not support --exchange gradients" in capsys.readouterr().err


def test_a_scaled_learning_rate_sees_each_example_once(inputs):
    found = check(inputs, "--epochs auto --seats 4 --lr-scale 2")
    assert found["epochs"] == 1 and "peak learning rate 0.0006" in found["training"]


@pytest.mark.parametrize(
    ("flags", "examples"),
    [
        ("--exchange gradients --min-global-batch-size 2", 4),
        ("--exchange gradients --min-global-batch-size 16", 16),
        ("--exchange gradients --micro-batch-size 8", 16),
        ("--exchange gradients --min-global-batch-size 999", 200),
        ("--exchange weights --min-global-batch-size 16", 8),
    ],
)
def test_the_automatic_batch_has_a_lower_limit(inputs, flags, examples):
    assert f"about {examples} examples" in check(inputs, f"--seats 2 {flags}")["training"]
