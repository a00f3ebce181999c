# SPDX-License-Identifier: Apache-2.0
"""Goal: an island that is killed again and again loses no row and counts none twice; nor does a run
that is stopped as a whole. What an island without its snapshots begins with is the run's.

Method: the real syncer ($YETO_BIN) leases the rows; the island is the real learner on a tiny model,
forked from this process so that twenty lives cost seconds. What became of each position of the
sample order stands on the tape.
"""

import random
import shutil
from collections import Counter
from pathlib import Path

import pytest
from shared.combinations import VARIANT
from shared.models.chat_fixtures import make_model, talk, write_rows
from shared.runs.syncer_process import Syncer
from shared.stranger.wire import key_of
from shared.training.scripted_island import flags, metrics_of
from shared.training.snapshots import KILLED, counts, island, last_digests, losses

from yeto.learner.process.signals import PREEMPTED

KILLS = 20
ROWS = 120
HELD_OUT = 4  # in every life: all lives must have the same sample order


@pytest.fixture
def syncer(tmp_path: Path) -> Syncer:
    return syncer_in(tmp_path)


def syncer_in(folder: Path) -> Syncer:
    folder.mkdir(exist_ok=True)
    made = Syncer(folder)
    key = folder / "seat-0.key"
    key.touch(mode=0o600)
    key.write_text(key_of(bytes.fromhex(made.token.read_text()), "yeto-seat-0").hex())
    return made


def line(folder: Path, *more: str) -> list[str]:
    rows = [talk(f"Question {i}?", f"Answer number {i}.") for i in range(ROWS + HELD_OUT)]
    data = write_rows(folder / "rows.jsonl", rows)
    model = folder / "model"
    if not model.exists():
        make_model(model)
    return flags(
        model, data, folder / "island", "--syncer", f"@{folder / 'endpoint.json'}", "--run-id",
        "r1", "--seat", "0", "--token-file", str(folder / "seat-0.key"), "--fragments", "3",
        "--val-rows", str(HELD_OUT), *more,
    )  # fmt: skip


@pytest.mark.slow(reason="kills an island twenty times")
def test_rows_of_a_killed_island_settle_once(syncer: Syncer) -> None:
    syncer.start("--data-leases", learners="1", data_epochs="1", sync_interval_steps="3")
    draw = random.Random(7)
    try:
        for _ in range(KILLS):
            assert island(line(syncer.folder), life=draw.randint(1, 7), keep=2) == KILLED
        judged = ["--epochs", "1", "--eval-every", "10"]
        assert island(line(syncer.folder, *judged), keep=100) == 0
        assert syncer.wait() == 0, syncer.log()
    finally:
        if syncer.process is not None:
            syncer.process.kill()
            syncer.process.wait()
    settled: Counter[int] = Counter()
    granted: Counter[int] = Counter()
    for event in syncer.tape():
        if event["event"] != "data":
            continue
        positions = range(event["first"], event["first"] + event["count"])
        if event["what"] == "complete":
            settled.update(positions)
        elif event["what"] == "grant":
            granted.update(positions)
    assert set(settled) == set(range(ROWS)), "never settled"
    assert set(settled.values()) == {1}, "settled more than once"
    assert max(granted.values()) > 1, "the kills have cost no work"
    assert counts(syncer.folder / "island")["steps"] >= ROWS // 2
    assert (syncer.folder / "island" / "adapter").is_dir()


@VARIANT
def test_an_island_without_its_snapshots_pushes_nothing_of_its_first_values(
    syncer: Syncer,
) -> None:
    """At a rate of 0 all that it could push would be the way from its own first values."""
    syncer.start(learners="1", sync_interval_steps="3")
    try:
        life = 16
        while (syncer.json("status.json")["global_step"] or 0) < 3:
            life *= 2  # a short one may end before its first push
            assert island(line(syncer.folder), life=life, keep=1000) == KILLED
        shutil.rmtree(syncer.folder / "island" / "snapshots")
        still = ["--inner-lr", "0", "--local-steps", "9"]
        assert island(line(syncer.folder, *still), keep=100) == 0
        assert syncer.wait() == 0, syncer.log()
    finally:
        if syncer.process is not None:
            syncer.process.kill()
            syncer.process.wait()
    rows = [row for row in metrics_of(syncer.folder / "island") if row.get("lr") == 0]
    assert [row["step"] for row in rows] == [*range(1, 10)]
    assert {row["push_norm"] for row in rows if "push_norm" in row} == {0}


def test_a_run_that_is_stopped_as_a_whole_loses_no_work(syncer: Syncer) -> None:
    """No round comes before the stop: what was trained by then is in the snapshot alone."""
    settings = {"learners": "1", "sync_interval_steps": "50"}
    syncer.start(**settings)
    try:
        limit = ["--local-steps", "9"]
        assert island(line(syncer.folder, *limit), end=5, keep=100) == PREEMPTED
        assert syncer.process is not None
        syncer.process.terminate()
        syncer.wait()
        syncer.start("--resume", **settings)
        assert island(line(syncer.folder, *limit), keep=100) == 0
        assert syncer.wait() == 0, syncer.log()
    finally:
        if syncer.process is not None:
            syncer.process.kill()
            syncer.process.wait()
    trained = counts(syncer.folder / "island")
    status = syncer.json("status.json")
    assert trained["steps"] == 9 and status["run_tokens"] == trained["tokens"]
    assert status["ledger"]["merged"] == 3 * trained["tokens"], "in each of three fragments"
    assert status["ledger"]["dropped"] == 0


def test_an_island_killed_between_two_rounds_goes_on_bit_for_bit(tmp_path: Path) -> None:
    """Which step a round meets depends on time, so only the last sweep merges here."""
    results = []
    for kill in (0, 5):
        syncer = syncer_in(tmp_path / f"kill-{kill}")
        syncer.start(learners="1", sync_interval_steps="50")
        words = line(syncer.folder, "--local-steps", "9", "--lora-dropout", "0.1")
        try:
            if kill:
                assert island(words, kill=kill, keep=3) == KILLED
            assert island(words, keep=3) == 0
            assert syncer.wait() == 0, syncer.log()
        finally:
            assert syncer.process is not None
            syncer.process.kill()
            syncer.process.wait()
        digests = last_digests(syncer.folder / "island")
        del digests["boundary.bin"]  # it names the process
        results.append((digests, losses(syncer.folder / "island")))
    assert results[0] == results[1]
