# SPDX-License-Identifier: Apache-2.0
"""What the lines of a run become for W&B. No client is involved."""

import json
import tempfile
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from yeto.bridge.wandb.rows import SYNCER, RowReader
from yeto.bridge.wandb.source import read_run, read_tape
from yeto.errors import YetoError


def write_lines(path, *lines):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps({"ts": 1e9} | line) + "\n" for line in lines))
    return path


def island_rows(folder, *lines):
    write_lines(folder / "0" / "metrics.jsonl", *lines)
    return list(RowReader(folder / "no tape", folder).read())


def test_a_round_has_its_duration_and_each_island_s_share(tmp_path):
    line = {"event": "round", "round": 5, "committed": True, "launch": 40, "quorum": 47}
    line |= {"commit": 48, "expected": [0, 1], "responded": [1], "reason": "planted"}
    line |= {"weights": [{"seat": 1, "weight": 1.0}], "ledger": {"merged": 9}}
    abandoned = {"event": "round", "round": 6, "committed": False}
    first, second = RowReader(write_lines(tmp_path / "tape", line, abandoned), None).read()
    assert first.owner == SYNCER and first.values == {
        "global_step": 5, "round/round": 5, "round/committed": 1, "round/count": 1,
        "round/duration_s": 8, "round/quorum_s": 7, "round/expected": 2, "round/responded": 1,
        "round/weights/island-1": 1.0, "round/ledger/merged": 9,
    }  # fmt: skip
    assert second.values["global_step"] == 5


def test_rl_lines_give_rows_to_the_trainer_and_its_rollout_islands(tmp_path):
    worker = {"name": "island-1", "alive": True, "version": 2, "waiting_for": "planted"}
    rows = island_rows(
        tmp_path,
        {"step": 3, "rl": {"reward": 0.5, "components": {"format": 1.0}}},
        {"event": "rl_eval", "version": 2, "reward": 0.25},
        {"event": "rl_state", "round": 3, "workers": [worker, {"name": "island-0"}]},
    )
    assert [row.owner for row in rows] == [0, 0, 0, 1]
    assert rows[0].values == {
        "local_step": 3, "train/step": 3, "rl/reward": 0.5, "rl/components/format": 1.0
    }  # fmt: skip
    assert (rows[1].values["local_step"], rows[1].values["rl_eval/reward"]) == (2, 0.25)
    assert rows[3].values == {
        "local_step": 3, "rollout/alive": 1, "rollout/version": 2, "rollout/waiting": 1
    }  # fmt: skip


def test_names_that_could_hold_a_secret_become_digests(tmp_path):
    names = ["rows.jsonl", "https://host/rows?sig=planted", "hf_planted0123456789abcdef"]
    event = {"event": "eval", "sources": {name: {"loss": 1.0} for name in names}}
    (row,) = island_rows(tmp_path, event, {"event": "sample", "text": "planted"})
    assert "eval/sources/rows_jsonl/loss" in row.values and len(row.values) == 4
    assert "planted" not in str(row)


def test_a_line_is_read_when_it_is_complete(tmp_path):
    tape = tmp_path / "tape"
    reader = RowReader(tape, None)
    tape.write_text('{"ts": 1, "event": "jo')
    assert list(reader.read()) == []
    tape.write_text('{"ts": 1, "event": "join"}\n')
    assert len(list(reader.read())) == 1 and list(reader.read()) == [] and reader.damaged == 0


def test_other_files_and_newer_records_are_refused(tmp_path):
    write_lines(tmp_path / "run.json", {"schema": "yeto.run/2"})
    with pytest.raises(YetoError, match="not of the format yeto.run/1"):
        read_run(tmp_path)
    with pytest.raises(YetoError, match="not an event of a tape"):
        read_tape(tmp_path / "run.json")


KEYS = st.sampled_from(
    "event seat data step round committed launch commit weights weight workers name rl".split()
)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=3) | KEYS,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(KEYS, inner, max_size=4),
    max_leaves=6,
)
LINES = st.builds(
    lambda fields, event, time: json.dumps(
        {"event": event, "seat": 0, "ts": time} | fields
    ).encode(),
    st.dictionaries(KEYS, VALUES, max_size=5),
    st.sampled_from(["round", "metric", "run"]),
    st.sampled_from([1e9, 2e9, None, float("nan")]),
)


@seed(1)
@settings(max_examples=50, deadline=None, database=None)
@given(st.lists(LINES | st.binary(max_size=8), max_size=5))
def test_any_lines_give_only_numbers_at_increasing_times(lines):
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "0", "metrics.jsonl")
        path.parent.mkdir()
        path.write_bytes(b"\n".join([*lines, b""]))
        rows = list(RowReader(path, Path(folder)).read())
    assert all(type(value) in (int, float) for row in rows for value in row.values.values())
    for owner in (SYNCER, 0):
        assert all(a < b for a, b in pairwise(row.time for row in rows if row.owner == owner))
