# SPDX-License-Identifier: Apache-2.0
"""Parquet and Arrow files as JSON lines.

Goal: a row comes out with the fields it was made with. Method: files written by pyarrow, read by
the command that the native program starts.
"""

from __future__ import annotations

import datetime
import io
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pyarrow
import pytest
from pyarrow import ipc, parquet
from shared.paths import PYTHON_SOURCES

from yeto.errors import YetoError
from yeto.text import columns


def lines(*files: Path) -> list[str]:
    done = subprocess.run(
        [sys.executable, "-m", "yeto.text", "columns", *map(str, files)],
        capture_output=True,
        cwd=PYTHON_SOURCES,
        check=False,
    )
    return done.stdout.decode().splitlines()


def rows(*files: Path) -> list[Any]:
    return [json.loads(line) for line in lines(*files) if line.startswith("{")]


def write(path: Path, table: pyarrow.Table) -> Path:
    if path.suffix == ".parquet":
        parquet.write_table(table, path, row_group_size=700)
    elif path.stem == "stream":
        with ipc.new_stream(path, table.schema) as writer:
            writer.write_table(table, max_chunksize=700)
    else:
        with ipc.new_file(path, table.schema) as writer:
            writer.write_table(table, max_chunksize=700)
    return path


@pytest.mark.parametrize("name", ["a.parquet", "stream.arrow", "file.arrow"])
def test_all_rows_come_in_order_with_the_bytes_behind_them(name: str, tmp_path: Path) -> None:
    wanted = [{"text": f"é {i}", "n": 2**60 + i} for i in range(2000)]
    path = write(tmp_path / name, pyarrow.Table.from_pylist(wanted))
    out = lines(path, path)
    assert [json.loads(line) for line in out if line.startswith("{")] == wanted + wanted
    assert out.count(".") == 2 and out[-1] == "."
    behind = [int(line[1:]) for line in out[: out.index(".")] if line.startswith("@")]
    assert behind == sorted(behind) and 0 < behind[-1] <= path.stat().st_size


def test_fields_that_a_row_never_had_are_left_out(tmp_path: Path) -> None:
    made = [
        {"messages": [{"role": "user", "content": "a"}], "extra": None},
        {"messages": [{"role": "assistant", "tool_calls": [{"name": "f"}]}], "extra": 1.5},
    ]
    path = write(tmp_path / "a.parquet", pyarrow.Table.from_pylist(made))
    assert rows(path) == made


def test_values_that_json_does_not_have(tmp_path: Path) -> None:
    table = pyarrow.table(
        {
            "day": [datetime.date(2024, 1, 2)],
            "picture": [b"12345"],
            "score": [float("nan")],
            "pairs": pyarrow.array([[("a", 1)]], pyarrow.map_(pyarrow.string(), pyarrow.int64())),
        }
    )
    path = write(tmp_path / "a.parquet", table)
    assert rows(path) == [
        {"day": "2024-01-02", "picture": "<5 bytes>", "score": None, "pairs": {"a": 1}}
    ]


def test_a_damaged_file_is_named(tmp_path: Path) -> None:
    path = tmp_path / "a.parquet"
    path.write_bytes(b"PAR1 nothing")
    told = json.loads(lines(path)[-1].removeprefix("!"))
    assert told["code"] == "E_DATA" and told["where"] == str(path)
    assert json.loads(lines(tmp_path / "none.arrow")[-1].removeprefix("!"))["code"] == "E_IO"


def test_a_file_that_expands_to_endless_rows_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "a.parquet"
    table = pyarrow.table({"text": pyarrow.repeat("a", 3_000_000)})
    parquet.write_table(table, path, compression="zstd")
    [told] = lines(path)
    assert "in 3000000 rows" in told and "decompression bomb" in told


@pytest.mark.parametrize("name", ["a.parquet", "file.arrow"])
def test_one_large_value_in_many_rows_is_not_expanded_at_once(name: str, tmp_path: Path) -> None:
    column = pyarrow.DictionaryArray.from_arrays([0] * 2000, ["x" * (8 << 20)])
    path = write(tmp_path / name, pyarrow.table({"text": column}))
    batch, _ = next(columns.batches(str(path)))
    assert batch.num_rows <= 8


def test_a_file_that_expands_without_end_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(columns, "EXPANSION_BYTES", 1 << 20)
    path = tmp_path / "a.parquet"
    column = pyarrow.DictionaryArray.from_arrays([0] * 100_000, ["x" * 100_000])
    parquet.write_table(pyarrow.table({"text": column}), path, compression="zstd")
    with pytest.raises(YetoError, match="expands to at least"):
        columns.write_file(str(path), io.BytesIO())
