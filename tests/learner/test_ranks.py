# SPDX-License-Identifier: Apache-2.0
"""Several processes as one island: the same adapter whatever the number of ranks."""

import hashlib
import math
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file
from shared.combinations import VARIANT, variant
from shared.models.chat_fixtures import talk, write_rows
from shared.paths import PYTHON_SOURCES
from shared.training.fake_boundary import FakeBoundary
from shared.training.forked_ranks import together
from shared.training.scripted_island import flags, metrics_of

from yeto.backends.torch.trainer import TorchTrainer
from yeto.learner.exchange import boundary as exchange
from yeto.learner.training.loop import TrainingLoop

MOMENTS = "snapshots/step-000000004/optimizer-0.safetensors"


@VARIANT
@pytest.mark.parametrize("tuning", ["lora", "full"])
def test_the_update_does_not_depend_on_the_number_of_ranks(
    llama_folder: Path, rows_file: Path, tmp_path: Path, tuning: str
) -> None:
    shapes = {"one": (1, 4), "two": (2, 2), "four": (4, 1)}
    for name, (ranks, size) in shapes.items():
        more = ["--micro-batch-size", str(size), "--local-steps", "4", "--tuning", tuning]
        line = flags(llama_folder, rows_file, tmp_path / name, *more, "--ranks", str(ranks))
        assert together(line, ranks) == [0] * ranks
    one = load_file(tmp_path / "one" / MOMENTS)
    first = metrics_of(tmp_path / "one")
    whole = sum(float(value.square().sum()) for value in one.values())
    for name in ("two", "four"):
        other = load_file(tmp_path / name / MOMENTS)
        apart = sum(float((one[key] - other[key]).square().sum()) for key in one)
        assert math.sqrt(apart) <= 1e-6 * math.sqrt(whole)
        for a, b in zip(first, metrics_of(tmp_path / name), strict=True):
            assert (a["tokens"], a["targets"]) == (b["tokens"], b["targets"])
            assert a["loss"] == pytest.approx(b["loss"], rel=1e-6)


@pytest.mark.parametrize("shard", ["ddp", variant("fsdp")])
def test_all_ranks_share_the_evaluation(llama_folder, rows_file, tmp_path, monkeypatch, shard):
    """The session's values are zeros, so all ranks must score those and then get their own back."""

    def session(options, adapted, *rest, **more):
        return FakeBoundary(adapted.host_views()[0], drain_after=4)

    def evaluate(self, batches):
        batches = list(batches)
        with open(tmp_path / f"passes-{self._ranks.rank}-of-{self._ranks.size}", "a") as file:
            file.write("." * len(batches))
        return honest(self, batches)

    honest, losses = TorchTrainer.example_losses, {}
    monkeypatch.setattr(TorchTrainer, "example_losses", evaluate)
    monkeypatch.setattr(exchange, "_session", session)
    rows = [talk(f"tell {i}", "here " * (1 + i)) for i in range(10)]  # Three batches.
    more = [f"--val-data={write_rows(tmp_path / 'held.jsonl', rows)}", "--eval-every=50"]
    more += ["--local-steps=4", "--syncer=h:1", "--packing=off"]
    for ranks in (1, 2):
        own = [
            f"--ranks={ranks}",
            f"--micro-batch-size={2 // ranks}",
            *[f"--shard={shard}"] * (ranks - 1),
        ]
        out = tmp_path / str(ranks)
        assert together(flags(llama_folder, rows_file, out, *more, *own), ranks) == [0] * ranks
        losses[ranks] = {row.get("when") or row["step"]: row["loss"] for row in metrics_of(out)}
    assert losses[2] == pytest.approx(losses[1], rel=1e-6)
    assert losses[2]["during"] == losses[2]["before"] != losses[2]["after"]
    passes = [path.stat().st_size for path in sorted(tmp_path.glob("passes-*"))]
    assert passes == [9, 6, 6 if shard == "fsdp" else 3]


@VARIANT
def test_a_signal_during_the_evaluation_ends_all(llama_folder, rows_file, tmp_path, monkeypatch):
    def evaluate(self, batches):
        os.kill(os.getpid(), signal.SIGTERM)  # Only rank 0 heeds it.
        return [[1.0]]

    monkeypatch.setattr(TorchTrainer, "example_losses", evaluate)
    held = write_rows(tmp_path / "held.jsonl", [talk(f"tell {i}", "here") for i in range(20)])
    more = [f"--val-data={held}", "--ranks=2", "--packing=off"]
    assert together(flags(llama_folder, rows_file, tmp_path, *more), 2) == [81, 81]
    assert not metrics_of(tmp_path)


@VARIANT
def test_a_signal_to_the_first_rank_ends_all(
    llama_folder: Path, rows_file: Path, tmp_path: Path
) -> None:
    line = flags(llama_folder, rows_file, tmp_path, "--epochs", "99", "--ranks", "2")
    assert together(line, 2, end=3) == [81, 81]
    assert (tmp_path / "snapshots" / "step-000000003" / "rng-1.bin").is_file()


@VARIANT
def test_a_signal_in_the_middle_of_a_step_finds_all_ranks_in_it(
    llama_folder: Path, rows_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def session(options: Any, adapted: Any, *rest: Any, **more: Any) -> FakeBoundary:
        return FakeBoundary(adapted.host_views()[0])

    def train(self: TrainingLoop, *step: Any) -> Any:
        if self._ranks.rank == 0 and self._state.counts.steps == 2:
            os.kill(os.getpid(), signal.SIGTERM)
        return honest(self, *step)

    honest = TrainingLoop._step
    monkeypatch.setattr(TrainingLoop, "_step", train)
    monkeypatch.setattr(exchange, "_session", session)
    line = flags(llama_folder, rows_file, tmp_path, "--syncer", "h:1", "--ranks", "2")
    assert together(line, 2) == [81, 81]
    assert (tmp_path / "snapshots" / "step-000000003" / "rng-1.bin").is_file()


@pytest.mark.slow(reason="imports PyTorch in two other processes")
def test_ranks_do_not_outlive_the_first(
    llama_folder: Path, rows_file: Path, tmp_path: Path
) -> None:
    """The learner starts its other ranks itself. All write to one pipe, which ends with the last
    of them."""
    line = flags(llama_folder, rows_file, tmp_path, "--epochs", "1000000", "--ranks", "2")
    process = subprocess.Popen(
        [sys.executable, "-m", "yeto.learner", *line, "--threads", "1"],
        env={**os.environ, "PYTHONPATH": str(PYTHON_SOURCES), "PYTHONUNBUFFERED": "1"},
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout is not None
        assert any(text.startswith("step 3") for text in process.stdout)
        process.send_signal(signal.SIGKILL)
        process.stdout.read()
    finally:
        process.kill()
        process.wait()


def test_what_the_first_rank_receives_all_apply_at_the_same_boundary(
    llama_folder: Path, rows_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A session that writes a tensor now and then, as broadcasts do: after each step the ranks
    compare all their values."""

    class Session(FakeBoundary):
        def step(self, tokens: int, rows: Any = None) -> Any:
            report = super().step(tokens)
            if self.steps % 2 == 0:
                self.tensors[self.steps][...] = self.steps
                self.on_write([self.steps])
            return report

    def session(options: Any, adapted: Any, *rest: Any) -> Session:
        made = Session(adapted.host_views()[0], drain_after=7)
        made.on_write = rest[-1]["after_write"]
        return made

    def heed(self: TrainingLoop, *rest: Any) -> None:
        honest(self, *rest)
        own = hashlib.sha256()
        for tensor in self._parts.trainer.parameters().tensors:
            own.update(tensor.detach().numpy().tobytes())
        assert len(set(self._ranks.gather(own.hexdigest()))) == 1
        if self._state.counts.steps >= 6:
            assert (self._parts.trainer.parameters().tensors[2] != 0).any()

    honest = TrainingLoop._between_steps
    monkeypatch.setattr(TrainingLoop, "_between_steps", heed)
    monkeypatch.setattr(exchange, "_session", session)
    line = flags(llama_folder, rows_file, tmp_path, "--syncer", "h:1", "--ranks", "2")
    assert together(line, 2) == [0, 0]
    assert metrics_of(tmp_path)[-1]["step"] == 7
