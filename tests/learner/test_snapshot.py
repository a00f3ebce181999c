# SPDX-License-Identifier: Apache-2.0
"""Snapshots: whole or not there, and an island that goes on from one as if nothing had happened.

Islands run in forked processes, so that they can be killed at any place without importing the
libraries again.
"""

import json
import os
import re
import signal
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from shared.combinations import VARIANT, variant
from shared.models.chat_fixtures import TEMPLATES
from shared.training.loading import make_options
from shared.training.scripted_island import flags, metrics_of
from shared.training.snapshots import (
    KILLED,
    counts,
    forked,
    island,
    last_digests,
    losses,
    state,
    write,
)

from yeto.errors import YetoError
from yeto.learner.cli import main
from yeto.learner.exchange.boundary import Alone
from yeto.learner.ranks import Ranks
from yeto.learner.snapshots import checkpointer, snapshot
from yeto.learner.snapshots.snapshot import State, Writer, check, folders, newest
from yeto.learner.training.loop import TrainingLoop


def test_a_snapshot_holds_what_it_was_given(tmp_path: Path) -> None:
    tensors = {
        "f32": torch.randn(5, 3),
        "bf16": torch.randn(7).bfloat16(),
        "u8": torch.arange(5, dtype=torch.uint8),
        "scalar": torch.tensor(3.5, dtype=torch.float64),
        "none": torch.empty(0),
        "turned": torch.randn(4, 6).t(),
    }
    writer = Writer(tmp_path, 2, {"seed": 1})
    writer.take(State(7, 70, {"x.safetensors": tensors}, {"text": "ü"}, {"b.bin": b"abc"}))
    assert writer.wait()
    found, skipped = newest(tmp_path)
    assert found is not None and not skipped and found.path.name == "step-000000007"
    back = found.load()
    assert (back.step, back.tokens, back.facts) == (7, 70, {"text": "ü"})
    assert back.blobs == {"b.bin": b"abc"} and found.manifest["recipe"] == {"seed": 1}
    for name, tensor in tensors.items():
        assert torch.equal(back.tensors["x.safetensors"][name], tensor), name


def test_what_changes_after_the_staging_is_not_in_it(tmp_path: Path) -> None:
    writer, given = Writer(tmp_path, 2, {}), state(1, 5.0)
    writer.take(given)
    given.tensors["params-0.safetensors"]["a"].zero_()
    assert writer.wait()
    found, _ = newest(tmp_path)
    assert found and bool((found.load().tensors["params-0.safetensors"]["a"] == 5.0).all())


def test_snapshots_are_compared_by_number_and_strangers_ignored(tmp_path: Path) -> None:
    write(Writer(tmp_path, 9, {}), 9, 10)
    (tmp_path / "step-000000009").rename(tmp_path / "step-9")
    (tmp_path / "step-x").mkdir()
    (tmp_path / "step-100.safetensors").write_bytes(b"x")
    found, skipped = newest(tmp_path)
    assert found is not None and found.manifest["step"] == 10 and not skipped
    assert [number for number, _ in folders(tmp_path)] == [10, 9]


def test_only_the_newest_are_kept(tmp_path: Path) -> None:
    write(Writer(tmp_path, 2, {}), 1, 2, 3, 4)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["step-000000003", "step-000000004"]


def damage(path: Path, how: str) -> None:
    if how == "no manifest":
        (path / "MANIFEST.json").unlink()
    elif how == "cut off":
        os.truncate(path / "params-0.safetensors", 20)
    elif how == "missing":
        (path / "state.json").unlink()
    else:
        data = bytearray((path / "params-0.safetensors").read_bytes())
        data[-1] ^= 1
        (path / "params-0.safetensors").write_bytes(data)


@pytest.mark.parametrize(
    "how, why",
    [
        ("no manifest", "MANIFEST.json is missing"),
        ("cut off", "params-0.safetensors is truncated"),
        ("missing", "state.json is missing"),
        ("flipped", "params-0.safetensors does not match its checksum"),
    ],
)
def test_the_newest_complete_one_is_taken(tmp_path: Path, how: str, why: str) -> None:
    write(Writer(tmp_path, 9, {}), 1, 2, 3)
    damage(tmp_path / "step-000000003", how)
    found, skipped = newest(tmp_path)
    assert found is not None and found.manifest["step"] == 2
    assert skipped == [f"step-000000003: {why}"]


def test_a_writer_killed_at_any_stage_leaves_the_older_one(tmp_path: Path) -> None:
    """Each sync and each rename is a place to die at, until one snapshot goes through."""
    stages, code = 0, KILLED
    while code == KILLED:
        root = tmp_path / str(stages)
        write(Writer(root, 9, {}), 1)
        code = forked(partial(_dying, root, stages))
        found, skipped = newest(root)
        assert found is not None and not skipped, "nothing half-written has a snapshot's name"
        assert found.manifest["step"] == (1 if stages < 7 else 2), stages
        stages += 1
    assert (stages, code) == (9, 0), "eight places to die at"


def _dying(root: Path, place: int) -> int:
    seen = 0

    def counted(call: Callable[..., Any]) -> Callable[..., Any]:
        def run(*args: Any) -> Any:
            nonlocal seen
            if seen == place:
                os.kill(os.getpid(), signal.SIGKILL)
            seen += 1
            return call(*args)

        return run

    snapshot.os.fsync = counted(os.fsync)
    snapshot.Path.rename = counted(Path.rename)  # type: ignore[method-assign]
    write(Writer(root, 9, {}), 2)
    return 0


def test_a_full_disk_stops_no_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    writer = Writer(tmp_path, 2, {})
    write(writer, 1)

    def full(handle: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(snapshot.os, "fsync", full)
    writer.take(state(2))
    assert not writer.wait()
    assert "No space left on device" in capsys.readouterr().err
    assert [path.name for path in tmp_path.iterdir()] == ["step-000000001"]


# ---- islands that go on


@pytest.mark.parametrize(
    "more",
    [
        ["--lora-dropout", "0.2"],
        variant(["--packing", "on", "--seq-len", "96", "--optimizer", "sgd"]),
        variant(["--tuning", "full", "--inner-lr", "0.001"]),
    ],
)
def test_a_killed_island_goes_on_bit_for_bit(
    llama_folder: Path, rows_file: Path, tmp_path: Path, more: list[str]
) -> None:
    whole, broken = tmp_path / "whole", tmp_path / "broken"
    line = ["--epochs", "2", "--schedule", "linear", *more]
    assert island(flags(llama_folder, rows_file, whole, *line), keep=100) == 0
    steps = max(losses(whole))
    for kill in (3, steps - 1):
        code = island(flags(llama_folder, rows_file, broken, *line), kill=kill, keep=2)
        assert code == KILLED
    assert not (broken / "adapter").exists() and not (broken / "model").exists()
    assert island(flags(llama_folder, rows_file, broken, *line)) == 0
    assert losses(broken) == losses(whole)
    assert last_digests(broken) == last_digests(whole)
    assert counts(broken) == counts(whole)


@VARIANT
def test_what_is_lost_is_said_and_totals_stay_exact(
    llama_folder: Path, rows_file: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    line = flags(llama_folder, rows_file, tmp_path, "--local-steps", "9")
    assert island(line, kill=8, keep=5) == KILLED
    before = {row["step"]: row["tokens"] for row in metrics_of(tmp_path)}
    capfd.readouterr()
    assert island(line, keep=100) == 0
    out = capfd.readouterr().out
    lost = before[8] - before[5]
    resumed = f"resuming from step-000000005: 5 steps, {before[5]:,} tokens"
    assert f"{resumed}; 3 later steps ({lost:,} tokens)" in out
    rows = [row for row in metrics_of(tmp_path) if row.get("event") != "resume"]
    assert [row["step"] for row in rows] == [*range(1, 9), *range(6, 10)]
    assert {row["step"]: row["tokens"] for row in rows if row["step"] < 9} == before
    manifest = json.loads((tmp_path / "adapter" / "yeto_manifest.json").read_text())
    assert manifest["run"]["tokens"] == rows[-1]["tokens"]


def test_a_signal_leaves_a_snapshot_of_the_last_step(
    llama_folder: Path, rows_file: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    line = flags(llama_folder, rows_file, tmp_path, "--local-steps", "6")
    assert island(line, end=4, keep=100) == 81
    assert "snapshot step-000000004 saved" in capfd.readouterr().out
    assert island(line, keep=100) == 0
    assert "4 steps" in (out := capfd.readouterr().out) and "; 0 later steps (0 tokens)" in out
    assert list(losses(tmp_path)) == [1, 2, 3, 4, 5, 6]


def test_a_signal_during_a_save_lets_it_finish(
    llama_folder: Path, rows_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    honest = Writer._write

    def save(self: Writer, now: State) -> Path:
        if now.step == 2:
            os.kill(os.getpid(), signal.SIGUSR1)
        return honest(self, now)

    monkeypatch.setattr(Writer, "_write", save)
    assert island(flags(llama_folder, rows_file, tmp_path, "--local-steps", "9"), keep=2) == 81
    assert [number for number, path in folders(tmp_path / "snapshots") if check(path)] == [3, 2]


def test_a_second_signal_ends_at_once_and_leaves_the_older_snapshot(
    llama_folder: Path, rows_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    honest = Writer._write

    def save(self: Writer, now: State) -> Path:
        if now.step == 3:  # the fresh one after the first signal
            os.kill(os.getpid(), signal.SIGINT)
            threading.Event().wait()
        return honest(self, now)

    monkeypatch.setattr(Writer, "_write", save)
    line = flags(llama_folder, rows_file, tmp_path, "--local-steps", "9", "--preempt-grace", "600")
    assert island(line, end=3, keep=2) == 81
    assert [number for number, path in folders(tmp_path / "snapshots") if check(path)] == [2]


def test_a_fresh_snapshot_that_does_not_fit_into_the_grace_is_dropped(
    llama_folder: Path,
    rows_file: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    honest = Writer._run

    def run(self: Writer, now: State) -> None:
        honest(self, now)
        self.seconds = 100.0  # so long did it take

    monkeypatch.setattr(Writer, "_run", run)
    line = flags(llama_folder, rows_file, tmp_path, "--local-steps", "9", "--preempt-grace", "30")
    assert island(line, end=3, keep=2) == 81
    assert "snapshot step-000000002 saved" in capfd.readouterr().out
    assert [number for number, _ in folders(tmp_path / "snapshots")] == [2]


def test_the_grace_ends_whatever_the_island_does(
    llama_folder: Path, rows_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    honest = TrainingLoop._step

    def train(self: TrainingLoop, *step: Any) -> Any:
        if self._state.counts.steps == 3:
            os.kill(os.getpid(), signal.SIGTERM)
            threading.Event().wait()
        return honest(self, *step)

    monkeypatch.setattr(TrainingLoop, "_step", train)
    line = flags(llama_folder, rows_file, tmp_path, "--local-steps", "9", "--preempt-grace", "1")
    assert island(line, keep=2) == 81
    assert [number for number, path in folders(tmp_path / "snapshots") if check(path)] == [2]


@pytest.mark.parametrize("asked, apart", [("5", 30), ("90", 90)])
def test_snapshots_are_as_far_apart_as_asked_and_at_least_30_s(
    llama_folder: Path, rows_file: Path, monkeypatch: pytest.MonkeyPatch, asked: str, apart: int
) -> None:
    clock = [0.0]
    monkeypatch.setattr(checkpointer, "time", SimpleNamespace(monotonic=lambda: clock[0]))
    options = make_options(llama_folder, rows_file, "--snapshot-every", asked)
    keeper = checkpointer.Checkpointer(options, Ranks(), {})
    due = []
    for clock[0] in range(200):
        due.append(keeper.due())
    assert due.index(True) == apart and all(due[apart:])


def test_the_exchange_is_kept_and_given_to_the_next_process(
    llama_folder: Path, rows_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What is in it is the boundary's business; saved_state_test.cc has the rules."""
    given: list[Any] = []

    def connect(*arguments: Any) -> Alone:
        given.append(arguments[4].session)
        return Kept(0)

    class Kept(Alone):
        def state(self) -> bytes:  # type: ignore[override]
            return b"exchange"

    monkeypatch.setattr("yeto.learner.exchange.base.connect", connect)
    line = flags(llama_folder, rows_file, tmp_path, "--syncer", "h:1", "--local-steps")
    assert main([*line, "2"]) == 0
    assert main([*line, "3"]) == 0
    assert given == [None, b"exchange"]


@VARIANT
def test_a_finished_island_is_made_longer(
    llama_folder: Path, rows_file: Path, tmp_path: Path
) -> None:
    for epochs, steps in (("1", 7), ("1", 7), ("2", 14)):
        assert island(flags(llama_folder, rows_file, tmp_path, "--epochs", epochs), keep=99) == 0
        assert list(losses(tmp_path)) == [*range(1, steps + 1)]


def test_another_recipe_is_refused_by_name(
    llama_folder: Path, rows_file: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    line = flags(llama_folder, rows_file, tmp_path, "--local-steps", "2")
    assert island(line) == 0
    assert island([*line, "--inner-lr", "0.5", "--seed", "4"]) == 64
    err = capfd.readouterr().err
    assert "the training settings differ" in err
    assert "--inner-lr: 0.01 → 0.5" in err and "--seed: 0 → 4" in err


@VARIANT
def test_other_data_are_refused_by_name(
    llama_folder: Path, rows_file: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """A byte of a row, and the template that the rows are rendered with."""
    data, template = tmp_path / "rows.jsonl", tmp_path / "template.jinja"
    text = rows_file.read_text()
    data.write_text(text)
    assert island(flags(llama_folder, data, tmp_path, "--local-steps", "2")) == 0
    capfd.readouterr()
    data.write_text(text.replace("number 3", "number 4"))
    assert island(flags(llama_folder, data, tmp_path, "--local-steps", "3")) == 64
    assert re.search(r"data: \w+ → \w+", capfd.readouterr().err)
    data.write_text(text)
    template.write_text("{# another #}" + TEMPLATES["llama3"])
    more = ["--local-steps", "3", "--chat-template", str(template)]
    assert island(flags(llama_folder, data, tmp_path, *more)) == 64
    assert re.search(r"the chat template: \w+ → \w+", capfd.readouterr().err)


@VARIANT
def test_weights_alone_are_no_snapshot_unless_allowed(
    llama_folder: Path, rows_file: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    first = tmp_path / "first"
    assert island(flags(llama_folder, rows_file, first, "--local-steps", "3")) == 0
    source, _ = newest(first / "snapshots")
    assert source is not None
    manifest = {**source.manifest, "kind": "weights-only"}
    (source.path / "MANIFEST.json").write_text(json.dumps(manifest))
    for number, path in enumerate((source.path, first / "adapter")):
        more = ["--local-steps", "1", "--inner-lr", "0", "--resume-from", str(path)]
        line = flags(llama_folder, rows_file, tmp_path / f"next-{number}", *more)
        capfd.readouterr()
        assert island(line) == 64
        assert "cannot resume from weights without optimizer state" in capfd.readouterr().err
        assert island([*line, "--allow-weights-only"]) == 0
        assert f"loading only the weights of {path}" in capfd.readouterr().out
        name = "adapter_model.safetensors"
        begun = load_file(tmp_path / f"next-{number}" / "adapter" / name)
        ended = load_file(first / "adapter" / name)
        assert all(torch.equal(begun[key], ended[key]) for key in ended)


@VARIANT
def test_an_island_of_a_run_returns_to_its_parent_only_once(
    llama_folder: Path, rows_file: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert island(flags(llama_folder, rows_file, tmp_path / "a", "--local-steps", "3")) == 0
    parent, _ = newest(tmp_path / "a" / "snapshots")
    assert parent is not None
    more = ["--local-steps", "8", "--resume-from", str(parent.path), "--run-dir", str(tmp_path)]
    line = flags(llama_folder, rows_file, tmp_path / "b", *more)
    assert island(line, kill=6, keep=5) == KILLED
    assert f"resuming from {parent.path}: 3 steps" in capfd.readouterr().out
    assert island(line, keep=100) == 0
    assert "resuming from step-000000005: 5 steps" in capfd.readouterr().out
    assert list(losses(tmp_path / "b")) == [4, 5, 6, 7, 8]


@VARIANT
def test_going_back_in_a_run_leaves_its_newer_snapshots_aside(
    llama_folder: Path, rows_file: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    line = flags(llama_folder, rows_file, tmp_path, "--snapshot-keep", "9", "--local-steps")
    assert island([*line, "4"]) == 0
    back = ["--resume-from", str(tmp_path / "snapshots" / "step-000000002")]
    assert island([*line, "3", *back], keep=100) == 0
    assert "renamed the newer snapshot step-000000004" in capfd.readouterr().out
    assert [number for number, _ in folders(tmp_path / "snapshots")] == [3, 2, 1]


def test_what_is_no_snapshot_cannot_be_named(tmp_path: Path) -> None:
    with pytest.raises(YetoError, match="MANIFEST.json is missing"):
        check(tmp_path)


def test_three_bad_steps_name_the_last_good_snapshot(
    llama_folder: Path,
    rows_file: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    from shared.training.scripted_island import poison

    poison(monkeypatch, {4, 5, 6})
    assert island(flags(llama_folder, rows_file, tmp_path, "--epochs", "1")) == 80
    assert "last good snapshot: " in (err := capfd.readouterr().err)
    assert "step-000000003" in err
    assert checkpointer.FOLDER in err and not (tmp_path / "adapter").exists()
