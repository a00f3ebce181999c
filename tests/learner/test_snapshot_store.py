# SPDX-License-Identifier: Apache-2.0
"""Copies of snapshots in an object store: whole or not there, never in the way of training, and an
island that goes on from them when its disk is gone. Method: files in place of the store, so that it
can be slow or fail; for whole islands a real S3 server on loopback too.
"""

import json
import multiprocessing
import os
import shutil
import signal
import threading
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from shared.s3_server import S3, s3
from shared.torch_threads import use_one_thread
from shared.training.scripted_island import flags, metrics_of
from shared.training.snapshots import KILLED, forked, island, last_digests, losses, state, write

from yeto.bridge import folder as store
from yeto.errors import YetoError
from yeto.learner.cli import main
from yeto.learner.snapshots.snapshot import Writer, newest
from yeto.learner.snapshots.snapshot_store import Copies

assert s3  # a fixture


@pytest.fixture
def place(tmp_path: Path) -> Path:
    return tmp_path / "store"


def names(place: Path) -> list[str]:
    return sorted(path.name for path in place.iterdir())


def copying_writer(tmp_path: Path, keep: int = 2) -> tuple[Writer, Copies]:
    writer = Writer(tmp_path / "disk", keep, {})
    writer.copies = Copies(str(tmp_path / "store"), keep)
    return writer, writer.copies


def test_saved_is_said_after_the_last_object_and_the_manifest_is_it(
    place: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    writer, copies = copying_writer(tmp_path)
    honest, acknowledged = store.write, []

    def put(url: str, key: str, path: Path) -> bool:
        assert "saved" not in capsys.readouterr().out
        acknowledged.append(key)
        return honest(url, key, path)

    monkeypatch.setattr(store, "write", put)
    write(writer, 1)
    assert copies.wait(60)
    assert len(acknowledged) == 4 and acknowledged[-1] == "step-000000001.MANIFEST.json"
    assert f"snapshot step-000000001 saved in {place}" in capsys.readouterr().out


def test_a_store_that_fails_stops_nothing_and_the_next_copy_is_whole(
    place: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    writer, copies = copying_writer(tmp_path)
    honest = store.write

    def put(url: str, key: str, path: Path) -> bool:
        if key == "step-000000001.state.json":
            raise YetoError("E_UNREACHABLE", "the store does not answer", url)
        return honest(url, key, path)

    monkeypatch.setattr(store, "write", put)
    write(writer, 1)
    assert copies.wait(60)
    assert "step-000000001 was not copied" in capsys.readouterr().err
    assert "step-000000001.MANIFEST.json" not in names(place)
    write(writer, 2)
    assert copies.wait(60)
    assert {name.partition(".")[0] for name in names(place)} == {"step-000000002"}


def test_of_those_that_wait_the_newest_is_copied_and_its_files_stay(
    place: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer, copies = copying_writer(tmp_path, keep=1)
    honest, begun, go_on = store.write, threading.Event(), threading.Event()

    def put(url: str, key: str, path: Path) -> bool:
        begun.set()
        assert go_on.wait(60)
        return honest(url, key, path)

    monkeypatch.setattr(store, "write", put)
    write(writer, 1)
    assert begun.wait(60)
    write(writer, 2, 3)  # not held up
    assert not copies.wait(0)
    kept = sorted(path.name for path in (tmp_path / "disk").iterdir())
    assert kept == ["step-000000001", "step-000000003"], "the first is being copied"
    go_on.set()
    assert copies.wait(60)
    assert {name.partition(".")[0] for name in names(place)} == {"step-000000003"}


def test_the_newest_complete_copy_is_fetched(
    place: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    writer, copies = copying_writer(tmp_path, keep=9)
    for step in (1, 2, 3, 4):
        write(writer, step)
        assert copies.wait(60)
    (place / "step-000000004.MANIFEST.json").unlink()
    (place / "step-000000003.params-0.safetensors").write_bytes(b"other")
    (place / "notes.txt").write_text("nobody's business")
    root = tmp_path / "new disk"
    fetched = copies.fetch(root, -1)
    assert fetched == root / "step-000000002" and [p.name for p in root.iterdir()] == [fetched.name]
    assert f"step-000000003 in {place}" in capsys.readouterr().out
    found, skipped = newest(root)
    assert found and not skipped and found.load().facts == state(2).facts
    assert copies.newest() == 3 and copies.fetch(root, 3) is None, "what is here is as new"


def test_a_failed_copy_is_repeated_and_files_of_others_are_not_pruned(place, tmp_path, monkeypatch):
    monkeypatch.setenv("YETO_RECOVER_TIMEOUT", "600")
    writer, copies = copying_writer(tmp_path, keep=1)
    honest, theirs = store.write, [place / "step-1.pt", tmp_path / "disk" / "step-1" / "model.pt"]
    for path in theirs:
        path.parent.mkdir(parents=True)
        path.touch()

    def fail_once(*_):
        monkeypatch.setattr(store, "write", honest)
        raise YetoError("E_UNREACHABLE", "the store does not answer")

    monkeypatch.setattr(store, "write", fail_once)
    write(writer, 2)
    assert copies.wait(60) and (copies.newest(), copies.error) == (2, None)
    assert all(path.exists() for path in theirs)


def test_an_interrupted_download_continues_with_the_missing_files(tmp_path, monkeypatch):
    writer, copies = copying_writer(tmp_path)
    write(writer, 1)
    assert copies.wait(60)
    honest, asked = store.download, []

    def download(url, key, path, max_bytes):
        asked.append(key)
        if len(asked) == 2:
            raise YetoError("E_UNREACHABLE", "the store does not answer")
        honest(url, key, path, max_bytes)

    monkeypatch.setattr(store, "download", download)
    with pytest.raises(YetoError, match="does not answer"):
        copies.fetch(tmp_path / "new", -1)
    assert newest(tmp_path / "new") == (None, [])
    assert copies.fetch(tmp_path / "new", -1) == newest(tmp_path / "new")[0].path
    assert [asked.count(key) for key in asked] == [1, 2, 2, 1]


def test_a_snapshot_larger_than_the_disk_is_refused_before_its_download(place, tmp_path):
    files = {"params-0.safetensors": {"bytes": 1 << 49, "sha256": ""}}
    manifest = {"schema": "yeto.snapshot/1", "step": 1, "tokens": 1, "files": files}
    place.mkdir()
    (place / "step-000000001.MANIFEST.json").write_text(json.dumps(manifest))
    with pytest.raises(YetoError, match=r"it needs .* are free"):
        Copies(str(place), 1).fetch(tmp_path / "new", -1)


# ---- islands


@pytest.mark.slow(reason="imports PyTorch in another process, and starts an S3 server")
def test_an_island_goes_on_from_the_store_when_its_disk_is_gone(
    s3: S3,
    llama_folder: Path,
    rows_file: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    for name, value in s3.environment().items():
        monkeypatch.setenv(name, value)
    whole, broken = tmp_path / "whole", tmp_path / "broken"
    more = ["--local-steps", "9", "--lora-dropout", "0.1"]
    assert island(flags(llama_folder, rows_file, whole, *more), keep=100) == 0
    line = flags(llama_folder, rows_file, broken, *more, "--snapshot-store", "s3://runs/alone")
    # Forks of this process cannot use the store: see conftest.py.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), use_one_thread) as fresh:
        assert fresh.submit(island, line, kill=5, keep=2).result() == KILLED
        shutil.rmtree(broken)
        capfd.readouterr()
        assert fresh.submit(island, line, keep=100).result() == 0
    out = capfd.readouterr().out
    assert "snapshot step-000000004 fetched from s3://runs/alone" in out
    assert "the number of later steps is unknown" in out, "nobody knows how much"
    assert "snapshot step-000000009 saved in s3://runs/alone" in out
    resumed = metrics_of(broken)[0]
    assert resumed["from_step"] == 4 and "lost_steps" not in resumed
    assert losses(broken) == {step: loss for step, loss in losses(whole).items() if step > 4}
    assert last_digests(broken) == last_digests(whole)


def test_a_signal_drops_the_copy_before_the_snapshot(
    llama_folder: Path,
    rows_file: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    place = tmp_path / "store"
    more = ["--local-steps", "9", "--snapshot-store", f"file://{place}", "--preempt-grace", "30"]
    monkeypatch.setattr(store, "write", lambda *_: threading.Event().wait())
    monkeypatch.setattr(Copies, "__init__", _slow(Copies.__init__))
    assert island(flags(llama_folder, rows_file, tmp_path, *more), end=3, keep=100) == 81
    out = capfd.readouterr().out
    assert out.index("snapshot step-000000003 saved") < out.index("was not uploaded")
    assert not place.exists() or "step-000000003.MANIFEST.json" not in names(place)


def test_a_folder_is_a_store(llama_folder, rows_file, tmp_path):
    place = tmp_path / "my copies #1"
    more = ["--local-steps", "9", "--snapshot-store", str(place)]
    assert island(flags(llama_folder, rows_file, tmp_path / "out", *more), end=3, keep=100) == 81
    assert "step-000000003.MANIFEST.json" in names(place)
    assert forked(lambda: not Copies(str(place), 1).fetch(tmp_path / "other", -1)) == 0
    assert names(tmp_path / "other") == ["step-000000003"]


def _slow(honest: Any) -> Any:
    """The last copy took long."""

    def init(self: Copies, url: str, keep: int) -> None:
        honest(self, url, keep)
        self.seconds = 100.0

    return init


def test_a_second_signal_ends_the_copy_and_leaves_the_older_one(
    llama_folder: Path, rows_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place, honest = tmp_path / "store", store.write

    def put(url: str, key: str, path: Path) -> bool:
        if key == "step-000000003.state.json":
            os.kill(os.getpid(), signal.SIGTERM)
            threading.Event().wait()
        return honest(url, key, path)

    monkeypatch.setattr(store, "write", put)
    more = ["--local-steps", "9", "--snapshot-store", f"file://{place}", "--preempt-grace", "600"]
    assert island(flags(llama_folder, rows_file, tmp_path, *more), end=3, keep=2) == 81
    complete = [name for name in names(place) if name.endswith("MANIFEST.json")]
    assert complete == ["step-000000002.MANIFEST.json"]
    manifest = json.loads((place / complete[0]).read_text())
    assert all((place / f"step-000000002.{name}").exists() for name in manifest["files"])


def test_a_store_that_cannot_be_used_is_refused_at_the_start(
    llama_folder: Path, rows_file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    line = flags(llama_folder, rows_file, tmp_path, "--local-steps", "1")
    assert main([*line, "--snapshot-store", "gopher://x"]) == 65
    assert "the URL scheme gopher is not supported" in capsys.readouterr().err
    assert main([*line, "--snapshot-store", "file:///x", "--syncer", "h:1"]) == 64
    assert "--snapshot-store needs --seat" in capsys.readouterr().err
