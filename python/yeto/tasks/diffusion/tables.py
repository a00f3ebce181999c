# SPDX-License-Identifier: Apache-2.0
"""The splits of a folder of images or clips, and the rows of a table that lists them."""

import json
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from yeto._core import data
from yeto.errors import YetoError, first_line
from yeto.json_text import parse_json
from yeto.text.table_layout import name_key

TEXT_TABLE_BYTES_MAX = 1 << 30


@dataclass(frozen=True)
class Split:
    """The lists hold each of a folder's files once. `name` is empty if it has no splits."""

    name: str
    chosen: list[str]
    other_splits: list[str]
    unassigned: list[str]


def choose_split(
    names: Sequence[str], split: str | None, where: str, held_out: bool = False
) -> Split:
    """Applies the Hub's rules to the paths below a folder. Raises DataError."""
    spelled = {os.fsencode(name).decode("latin-1"): name for name in names}  # It may not be UTF-8.
    where = where.encode(errors="replace").decode()
    name, chosen, others, unassigned = data.choose_split(
        list(spelled), split or "", where, True, held_out
    )
    return Split(name, *([spelled[one] for one in part] for part in (chosen, others, unassigned)))


def doubtful_splits(split: Split) -> list[str]:
    """The files of other splits whose names may just as well say what they show."""
    chosen, others = (
        {name.encode(errors="replace").decode(): name for name in part}
        for part in (split.chosen, split.other_splits)
    )
    return [others[name] for name in data.doubtful_splits(list(chosen), list(others))]


def decode(content: bytes) -> str:
    """Honours a byte order mark. Raises UnicodeDecodeError."""
    return content.decode(json.detect_encoding(content))


def read_table(
    path: Path, known: Iterable[str], notes: list[str]
) -> Iterator[tuple[int, dict[str, Any] | str]]:
    """Each row's number, and its cells or else what is wrong with it, from the reader of SFT and
    RL. `known` column names help to find the header. Raises YetoError for an unreadable file."""
    if path.suffix.lower() in (".parquet", ".arrow"):  # That reader's rows cannot hold images.
        yield from enumerate(_column_rows(path), 1)
        return
    if path.stat().st_size > TEXT_TABLE_BYTES_MAX:
        raise YetoError("E_DATA", "the table is larger than 1 GiB", str(path), "save it as Parquet")
    os.environ.setdefault("YETO_PYTHON", sys.executable)
    names = list(known)
    try:
        rows, found = data.read_table(os.fsencode(path), names)
    except data.DataError as error:
        raise YetoError(error.code, error.what, error.where, error.hint) from None
    notes += found + [f"{path.name} has no rows"] * (not rows)
    spellings = {name_key(name): name for name in names}
    for number, text, problem in rows:
        try:
            problem = problem.partition(", or pass --lossy")[0]  # Diffusion lacks that flag.
            yield number, problem or _respelled(parse_json(text), names, spellings)
        except ValueError as error:  # Python limits the digits of an integer.
            yield number, first_line(error)


def _respelled(row: dict[str, Any], known: list[str], spellings: dict[str, str]) -> dict[str, Any]:
    """A heading such as "File Name" becomes file_name, unless that column exists too."""
    for name in list(row):
        if name not in known and (usual := spellings.get(name_key(name), name)) not in row:
            row[usual] = row.pop(name)
    return row


def find_column(row: dict[str, Any], named: str | None, usual: Sequence[str]) -> str | None:
    """The column that a flag names, or else the first usual one, in any letter case."""
    if named is not None:
        return named if named in row else None
    present = {name.strip().lower(): name for name in row}
    return next((present[name] for name in usual if name in present), None)


def _column_rows(path: Path) -> Iterator[dict[str, Any]]:
    import pyarrow.ipc
    import pyarrow.parquet

    try:
        with open(path, "rb") as file:
            if path.suffix.lower() == ".parquet":
                # By default, pyarrow keeps all of the file in memory.
                table = pyarrow.parquet.ParquetFile(file, buffer_size=1 << 20, pre_buffer=False)
                batches = table.iter_batches(batch_size=32)
            else:
                batches = pyarrow.ipc.open_stream(file)
            for batch in batches:
                yield from batch.to_pylist()
    except (OSError, ValueError) as error:
        what = f"the table cannot be read: {first_line(error)}"
        raise YetoError("E_DATA", what, str(path), "save it again") from error
