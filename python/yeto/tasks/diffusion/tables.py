# SPDX-License-Identifier: Apache-2.0
"""The splits of a folder of images or clips, and the rows of a table that lists them."""

import codecs
import csv
import io
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from yeto._core import data
from yeto._core.flags import LATEST_RECIPE_VERSION
from yeto.errors import YetoError, first_line
from yeto.json_text import parse_json
from yeto.text.table_layout import name_key

TEXT_TABLE_BYTES_MAX = 1 << 30
_UTF16_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


@dataclass(frozen=True)
class Split:
    """The lists hold each of a folder's files once. `name` is empty if it has no splits."""

    name: str
    chosen: list[str]
    other_splits: list[str]
    unassigned: list[str]


def choose_split(
    names: Sequence[str],
    split: str | None,
    where: str,
    held_out: bool = False,
    recipe_version: int = LATEST_RECIPE_VERSION,
) -> Split:
    """Applies the Hub's rules to the paths below a folder. Raises DataError."""
    spelled = {os.fsencode(name).decode("latin-1"): name for name in names}  # It may not be UTF-8.
    where = where.encode(errors="replace").decode()
    name, chosen, others, unassigned = data.choose_split(
        list(spelled), split or "", where, True, held_out, recipe_version
    )
    return Split(name, *([spelled[one] for one in part] for part in (chosen, others, unassigned)))


def decode(content: bytes) -> str:
    """UTF-8, or UTF-16 with a byte order mark as Notepad saves it. Raises UnicodeDecodeError."""
    wide = content.startswith(_UTF16_MARKS)
    return content.decode("utf-16" if wide else "utf-8-sig")


def read_table(
    path: Path, known: Iterable[str], notes: list[str]
) -> Iterator[tuple[int, dict[str, Any] | str]]:
    """Each row's number, and its cells or else what is wrong with it, from the reader of SFT and
    RL. `known` column names help to find the header. Raises YetoError for an unreadable file."""
    if not _suits_row_reader(path):
        yield from read_rows(path)
        return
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


def _suits_row_reader(path: Path) -> bool:
    """That reader takes JSON only as UTF-8, and its rows cannot hold the bytes of an image."""
    suffix = path.suffix.lower()
    if suffix in (".parquet", ".arrow") or path.stat().st_size > TEXT_TABLE_BYTES_MAX:
        return False
    with open(path, "rb") as file:
        return suffix != ".jsonl" or file.read(2) not in _UTF16_MARKS


def read_rows(path: Path) -> Iterator[tuple[int, dict[str, Any] | str]]:
    """As `read_table`, but text is read as before --recipe-version 3."""
    suffix = path.suffix.lower()
    try:
        if suffix in (".parquet", ".arrow"):
            yield from enumerate(_column_rows(path), 1)
        elif path.stat().st_size > TEXT_TABLE_BYTES_MAX:
            raise ValueError("it is larger than 1 GiB")
        else:
            text = decode(path.read_bytes())
            yield from _csv_rows(text) if suffix == ".csv" else _json_rows(text)
    except (OSError, ValueError, csv.Error) as error:
        hint = "save it again; text must be UTF-8"
        what = f"the table cannot be read: {first_line(error)}"
        raise YetoError("E_DATA", what, str(path), hint) from error


def find_column(row: dict[str, Any], named: str | None, usual: Sequence[str]) -> str | None:
    """The column that a flag names, or else the first usual one, in any letter case."""
    if named is not None:
        return named if named in row else None
    present = {name.strip().lower(): name for name in row}
    return next((present[name] for name in usual if name in present), None)


def _json_rows(text: str) -> Iterator[tuple[int, dict[str, Any] | str]]:
    for number, line in enumerate(text.split("\n"), 1):
        if line.strip():
            try:
                row = parse_json(line)
            except ValueError as error:
                yield number, f"the line is not JSON: {first_line(error)}"
            else:
                yield number, row if isinstance(row, dict) else "the line is not a JSON object"


def _csv_rows(text: str) -> Iterator[tuple[int, dict[str, Any] | str]]:
    delimiter = max(",;\t", key=text.partition("\n")[0].count)
    lines = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, strict=True)
    header = next(lines, [])
    for cells in filter(any, lines):
        if len(cells) > len(header):
            yield lines.line_num, "it has more cells than the header; put the caption in quotes"
        else:
            yield lines.line_num, dict(zip(header, cells + [""] * len(header), strict=False))


def _column_rows(path: Path) -> Iterator[dict[str, Any]]:
    import pyarrow.ipc
    import pyarrow.parquet

    with open(path, "rb") as file:
        if path.suffix.lower() == ".parquet":
            batches = pyarrow.parquet.ParquetFile(file).iter_batches(batch_size=32)
        else:
            batches = pyarrow.ipc.open_stream(file)
        for batch in batches:
            yield from batch.to_pylist()
