# SPDX-License-Identifier: Apache-2.0
"""Goal: an island draws from its sources as the user has weighted them, and knows its steps.

Method: the plan that the learner makes, counted by the files that its rows came from.
"""

from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
from shared.models.chat_fixtures import make_tokenizer, talk, write_rows

from yeto.errors import YetoError
from yeto.learner.automatic import choose_training
from yeto.learner.data.training import Epoch
from yeto.learner.dataset import open_dataset, plan
from yeto.learner.options import Options, parse

FEW, MANY = 10, 30


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    make_tokenizer("llama3").save_pretrained(tmp_path / "model")
    for name, count in (("few", FEW), ("many", MANY)):
        write_rows(tmp_path / f"{name}.jsonl", [talk(f"{name} {i}?", "yes") for i in range(count)])
    return tmp_path


def options(folder: Path, few: str, many: str, *flags: str) -> Options:
    data = ["--data", f"{folder}/few.jsonl{few}", "--data", f"{folder}/many.jsonl{many}"]
    places = ["--model", str(folder / "model"), "--out-dir", "o", "--cache-dir", str(folder / "c")]
    return parse([*places, *data, "--epochs", "1", *flags])


def drawn(given: Options) -> tuple[int, int]:
    """Rows of an epoch from the two files."""
    data = open_dataset(given)
    bins = plan(given, data).packed()
    places = [data.cache.place(row) for one in bins for row in one.rows]
    files = Counter(Path(place.rpartition(":")[0]).stem for place in places)
    return files["few"], files["many"]


def test_sources_are_drawn_by_weight_or_repeated(folder: Path) -> None:
    assert drawn(options(folder, "", "")) == (FEW, MANY)
    assert drawn(options(folder, "#repeat=3", "")) == (3 * FEW, MANY)
    assert drawn(options(folder, "#weight=3", "#weight=1")) == (30, 10)
    some = options(folder, "#weight=1", "#weight=1", "--epoch-rows", "12")
    assert drawn(some) == (6, 6)


def test_an_epochs_length_needs_weights(folder: Path) -> None:
    with pytest.raises(YetoError, match="--epoch-rows needs sources with weights"):
        drawn(options(folder, "", "", "--epoch-rows", "12"))


def test_held_out_sources_take_no_part_in_the_mixture(folder: Path) -> None:
    held = write_rows(folder / "held.jsonl", [talk("held?", "yes")] * 3)
    given = options(folder, "#weight=3", "#weight=1", "--val-data", str(held))
    assert drawn(given) == (30, 10)
    rows = plan(given, open_dataset(given), validation=True).packed()
    assert sum(len(one.rows) for one in rows) == 3


def test_the_first_limit_decides_the_planned_steps(folder: Path) -> None:
    def steps(*flags: str, epochs: int | None = 1) -> int | None:
        given = options(folder, "", "", "--grad-accum", "2", "--seats", "2", *flags)
        return choose_training(replace(given, epochs=epochs), Epoch(40, 4000)).steps

    assert steps() == 10
    assert steps("--tokens", "2k") == 5
    assert steps("--local-steps", "3") == 3
    assert steps("--batch-tokens", "1000") == 2
    assert steps(epochs=None) is None
