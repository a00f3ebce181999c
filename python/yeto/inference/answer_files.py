# SPDX-License-Identifier: Apache-2.0
"""Writes the rows of `yeto generate` with their new columns, in the format that the name says."""

import csv
import filecmp
import json
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import batched, islice
from pathlib import Path
from typing import Any

from yeto.errors import YetoError
from yeto.text.columns import batches

_BATCH_ROWS = 500
_as_json = json.JSONEncoder(ensure_ascii=False).encode


@dataclass(frozen=True)
class Table:
    rows: Callable[[], Iterator[tuple[str, dict[str, Any]]]]  # Each row's JSON, and its new cells.
    own_columns: list[str]
    new_columns: list[str]
    data: str  # The value of --data.

    def dicts(self) -> Iterator[dict[str, Any]]:
        return (json.loads(own) | new for own, new in self.rows())

    def texts(self) -> Iterator[str]:
        """A row's own part is not parsed, so that its numbers keep their digits."""
        for own, new in self.rows():
            yield own[:-1] + "," * (own != "{}") + _as_json(new)[1:]


def _write_lines(table: Table, path: Path) -> None:
    with open(path, "w", encoding="utf-8") as file:
        file.writelines(text + "\n" for text in table.texts())


def _write_list(table: Table, path: Path) -> None:
    with open(path, "w", encoding="utf-8") as file:
        file.writelines(",["[i == 0] + "\n" + text for i, text in enumerate(table.texts()))
        file.write("\n]\n")


def _as_text(value: Any) -> str | None:
    return value if value is None or isinstance(value, str) else _as_json(value)


def _write_csv(table: Table, path: Path, delimiter: str = ",") -> None:
    with open(path, "w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, table.own_columns + table.new_columns, delimiter=delimiter)
        writer.writeheader()
        for row in table.dicts():
            writer.writerow({name: _as_text(value) for name, value in row.items()})


def _column_types(table: Table, names: list[str]) -> dict[str, Any]:
    """None for a column whose values have no common type in Parquet, and become JSON text."""
    import pyarrow as pa
    from pyarrow.parquet import ParquetWriter

    types: dict[str, Any] = dict.fromkeys(names, pa.null())
    for rows in batched(table.dicts(), _BATCH_ROWS):  # noqa: B911
        for name in filter(lambda name: types[name] is not None, names):
            try:
                kinds = types[name], pa.array([row.get(name) for row in rows]).type
                schemas = [pa.schema({name: kind}) for kind in kinds]
                schema = pa.unify_schemas(schemas, promote_options="permissive")
                ParquetWriter(pa.BufferOutputStream(), schema).close()  # It refuses empty objects.
                types[name] = schema.field(name).type
            except (pa.ArrowException, OverflowError):
                types[name] = None
    return types


def _write_parquet(table: Table, path: Path) -> None:
    """The columns of a single Parquet or Arrow file are copied, because JSON lacks their types."""
    import pyarrow as pa
    from pyarrow.parquet import ParquetWriter

    source = os.path.expanduser(table.data)
    copies = source.endswith((".parquet", ".arrow")) and os.path.isfile(source)
    types = _column_types(table, table.own_columns * (not copies) + table.new_columns)
    rows = table.dicts()

    def parts() -> Iterator[Any]:
        owns = (batch for batch, _ in batches(source) if len(batch)) if copies else iter(())
        while True:
            own = next(owns, None)
            if not (some := list(islice(rows, _BATCH_ROWS if own is None else len(own)))):
                return
            part = pa.table({}) if own is None else pa.Table.from_batches([own[: len(some)]])
            cells = {name: [row.get(name) for row in some] for name in types}
            arrays = [
                pa.array(map(_as_text, cells[name]), pa.string())
                if kind is None
                else pa.array(cells[name], kind)
                for name, kind in types.items()
            ]
            names = [*part.column_names, *types]
            yield pa.table([*part.columns, *arrays], names, metadata=part.schema.metadata)

    found = parts()
    first = next(found)
    with ParquetWriter(path, first.schema) as writer:
        writer.write_table(first)
        for part in found:
            writer.write_table(part)


_WRITERS: dict[str, Callable[[Table, Path], None]] = {
    ".jsonl": _write_lines,
    ".ndjson": _write_lines,
    ".json": _write_list,
    ".csv": _write_csv,
    ".tsv": partial(_write_csv, delimiter="\t"),
    ".parquet": _write_parquet,
}


def check_name(out: Path) -> None:
    if out.suffix.lower() not in _WRITERS:
        hint = f"end it with one of {', '.join(_WRITERS)}"
        raise YetoError("E_USAGE", "--out: the name says no known format", str(out), hint)


def existing_file(out: Path) -> YetoError:
    return YetoError("E_IO", "--out: the file exists", str(out), "name a new file, or delete it")


def write_table(table: Table, out: Path) -> None:
    """The file appears whole. An existing one stays, and is an error unless it has these bytes."""
    draft = out.with_name(f".{out.name}.yeto-draft")
    try:
        _WRITERS[out.suffix.lower()](table, draft)
        with open(draft, "rb") as file:
            os.fsync(file.fileno())
        if not os.path.lexists(out):
            draft.rename(out)
        elif not filecmp.cmp(draft, out, shallow=False):
            raise existing_file(out)
    finally:
        draft.unlink(missing_ok=True)
