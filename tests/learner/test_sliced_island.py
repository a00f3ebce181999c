# SPDX-License-Identifier: Apache-2.0
"""Goal: an island whose ranks share its model out takes part in a run as any other does, and loses
no work when the run is stopped as a whole.

Method: the real syncer ($YETO_BIN) with a fixed roster, so that the run waits for whoever is away.
The islands are the real learner on a tiny model, forked from this process.
"""

from pathlib import Path
from typing import Any

import pytest
from shared.combinations import VARIANT
from shared.models.chat_fixtures import make_model, talk, write_rows
from shared.runs.syncer_process import Syncer
from shared.stranger.wire import key_of
from shared.training.forked_ranks import begun, codes, together
from shared.training.scripted_island import flags
from shared.training.snapshots import counts

from yeto.backends.torch.mirrors import Mirrors
from yeto.backends.torch.model import TrainableModel


def line(folder: Path, seat: int, ranks: int, *more: str) -> list[str]:
    token = bytes.fromhex((folder / "run.token").read_text())
    key = folder / f"seat-{seat}.key"
    key.touch(mode=0o600)
    key.write_text(key_of(token, f"yeto-seat-{seat}").hex())
    return flags(
        folder / "model", folder / "rows.jsonl", folder / str(seat), "--tuning", "full",
        "--inner-lr", "0.001", "--syncer", f"@{folder / 'endpoint.json'}", "--run-id", "r1",
        "--seat", str(seat), "--seats", "2", "--token-file", str(key), "--fragments", "3",
        "--ranks", str(ranks), "--shard", "fsdp" if ranks > 1 else "auto", "--threads", "1", *more,
    )  # fmt: skip


@VARIANT
def test_slices_of_two_and_then_three_ranks_are_the_whole_of_one(tmp_path: Path) -> None:
    make_model(tmp_path / "model")
    write_rows(tmp_path / "rows.jsonl", [talk(f"Question {i}?", f"Answer {i}.") for i in range(48)])
    syncer = Syncer(tmp_path)
    syncer.start(roster="fixed", total_steps="9", sync_interval_steps="3")
    assert syncer.process is not None
    try:
        whole = begun(line(tmp_path, 1, 1), 1)
        assert together(line(tmp_path, 0, 2), 2, end=4) == [81, 81]
        assert together(line(tmp_path, 0, 3), 3) == [0, 0, 0]
        assert codes(whole) == [0]
        assert syncer.wait() == 0, syncer.log()
    finally:
        syncer.process.kill()
        syncer.process.wait()
    rounds = [row for row in syncer.tape() if row["event"] == "round" and row["committed"]]
    assert len(rounds) >= 9 and all(row["responded"] == [0, 1] for row in rounds[:9])
    models = [(tmp_path / seat / "model" / "model.safetensors").read_bytes() for seat in "01"]
    assert models[0] == models[1]


@VARIANT
def test_work_of_two_ranks_outlives_the_run_and_is_pushed_by_three(tmp_path: Path) -> None:
    """No round comes before the stop: what was trained by then is in the snapshot alone."""
    make_model(tmp_path / "model")
    write_rows(tmp_path / "rows.jsonl", [talk(f"Question {i}?", f"Answer {i}.") for i in range(48)])
    syncer, limit = Syncer(tmp_path), ["--seats", "1", "--local-steps", "6"]
    settings = {"learners": "1", "sync_interval_steps": "50"}
    syncer.start(**settings)
    assert syncer.process is not None
    try:
        assert together(line(tmp_path, 0, 2, *limit), 2, end=4) == [81, 81]
        syncer.process.terminate()
        syncer.wait()
        syncer.start("--resume", **settings)
        assert together(line(tmp_path, 0, 3, *limit), 3) == [0, 0, 0]
        assert syncer.wait() == 0, syncer.log()
    finally:
        syncer.process.kill()
        syncer.process.wait()
    trained, status = counts(tmp_path / "0"), syncer.json("status.json")
    assert trained["steps"] == 6 and status["run_tokens"] == trained["tokens"]
    assert status["ledger"]["merged"] == 3 * trained["tokens"], "in each of three fragments"
    assert status["ledger"]["dropped"] == 0


def test_an_island_behind_mirrors_ends_with_the_same_bits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The way that values take from and to a device, with the CPU as that device."""

    class Watched(Mirrors):
        def read_staged(self, indices: list[int]) -> None:
            (tmp_path / "staged").touch()
            super().read_staged(indices)

    def mirrored(adapted: Any) -> tuple[list[Any], Mirrors]:
        host = [tensor.detach().clone() for tensor in adapted.tensors]
        return [tensor.numpy() for tensor in host], Watched(adapted.tensors, host)

    def train(folder: Path) -> bytes:
        make_model(folder / "model")
        write_rows(folder / "rows.jsonl", [talk(f"{i}?", f"Answer {i}.") for i in range(48)])
        syncer = Syncer(folder)
        syncer.start("--lockstep", learners="1", total_steps="9", sync_interval_steps="6")
        assert syncer.process is not None
        try:
            flags = line(folder, 0, 1, "--seats=1", "--schedule=constant", "--warmup=0")
            assert together(flags, 1) == [0]
        finally:
            syncer.process.kill()
            syncer.process.wait()
        return (folder / "0" / "model" / "model.safetensors").read_bytes()

    plain = train(tmp_path / "plain")
    monkeypatch.setattr(TrainableModel, "host_views", mirrored)
    assert train(tmp_path / "mirrored") == plain and (tmp_path / "staged").exists()
