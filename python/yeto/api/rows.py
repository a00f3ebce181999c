# SPDX-License-Identifier: Apache-2.0
"""Saves rows from memory as a file. Equal rows get the same one, and so share a token cache."""

import datetime
import json
import math
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, TextIO

from yeto.api.saved import saved_folder
from yeto.errors import YetoError

_GROUP_ROWS = 100  # Few, since they may have images.
_BATCH_BYTES = 16 << 20
_encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False).encode


def as_sources(keyword: str, value: Any) -> list[object]:
    """The values of --data for a path, rows, a DataFrame, a Dataset, or a list of these."""
    if isinstance(value, str | os.PathLike):
        return [value]
    if _is_instance(value, "pandas", "DataFrame"):
        value = _pandas_rows(keyword, value)
    elif _is_instance(value, "polars", "DataFrame"):
        value = value.to_dicts()
    is_dataset = _is_instance(value, "datasets", "Dataset")
    if not (is_dataset or isinstance(value, list | tuple)):
        raise YetoError(
            "E_TYPE",
            f"{keyword} does not take a value of type {type(value).__name__}",
            hint="pass a path, a list of dicts, a DataFrame, or one split of a datasets.Dataset",
        )
    if len(value) == 0:
        raise YetoError("E_DATA", f"{keyword} has no rows", hint="check how it was filtered")
    if is_dataset and value.format["type"] != "custom":  # Only iterating applies a transform.
        return [_save(f"{keyword}.parquet", _write_parquet, value)]
    if not is_dataset and isinstance(value[0], Mapping) and set(value[0]) == {"role", "content"}:
        what = f"{keyword} has messages in place of rows"
        raise YetoError("E_DATA", what, hint='write each conversation as {"messages": [...]}')
    if is_dataset or isinstance(value[0], Mapping):
        return [_save(f"{keyword}.jsonl", _write_json_lines, value)]
    return [source for one in value for source in as_sources(keyword, one)]


def _is_instance(value: object, module: str, name: str) -> bool:
    """Without importing the module."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def _save(name: str, write: Callable[[Any, Path], None], rows: object) -> Path:
    return saved_folder("datasets", lambda folder: write(rows, folder / name)) / name


def _pandas_rows(keyword: str, frame: Any) -> list[dict[str, object]]:
    if not frame.columns.is_unique:
        what = (
            f"{keyword} has several columns called {frame.columns[frame.columns.duplicated()][0]}"
        )
        raise YetoError("E_DATA", what, hint="rename or drop one of them")
    frame = frame.copy(deep=False)
    for name, column in frame.items():
        # One empty cell makes pandas store integers as floats, and the answer 7 would become 7.0.
        if column.dtype.kind == "f" and column.hasnans:
            numbers = column.dropna()
            if ((numbers % 1 == 0) & (numbers.abs() < 2**53)).all():
                frame[name] = column.astype("Int64")
    return list(frame.to_dict("records"))


def _write_json_lines(rows: Iterable[object], path: Path) -> None:
    with open(path, "w", encoding="utf-8") as file:
        for number, row in enumerate(rows):
            if not isinstance(row, Mapping):
                what, hint = f"the row has the type {type(row).__name__}", "make each row a dict"
                raise YetoError("E_DATA", what, f"{path.stem}[{number}]", hint)
            try:
                file.write(_encode(row) + "\n")
            except (TypeError, ValueError, RecursionError):
                _write_converted(row, file, f"{path.stem}[{number}]")


def _write_converted(row: Mapping[str, object], file: TextIO, where: str) -> None:
    cells, folder, what = {}, Path(file.name).parent, "the row"
    try:
        for name, cell in row.items():
            what = f"the column `{name}`"
            cells[name] = _plain(cell, folder)
        what = "the row"
        file.write(_encode(cells) + "\n")
    except (TypeError, ValueError, RecursionError) as error:
        what, hint = f"{what} cannot be saved: {error}", "convert or remove that value"
        raise YetoError("E_DATA", what, where, hint) from None


def _plain(value: Any, folder: Path) -> object:
    """The value in JSON's types. NaN and pandas' other missing values become null, and an image
    becomes the name of a file in `folder`."""
    if value is None or isinstance(value, str | int):
        return value
    if isinstance(value, float):
        if math.isinf(value):
            raise ValueError("JSON has no infinite numbers")
        return None if math.isnan(value) else value
    if isinstance(value, Mapping):
        return {key: _plain(one, folder) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(one, folder) for one in value]
    if (pandas := sys.modules.get("pandas")) and (value is pandas.NA or value is pandas.NaT):
        return None
    if isinstance(value, datetime.date | datetime.time):
        return value.isoformat()
    if isinstance(value, os.PathLike):
        return os.path.abspath(os.path.expanduser(value))
    if hasattr(value, "tolist"):  # NumPy and PyTorch.
        return _plain(value.tolist(), folder)
    if not _is_instance(value, "PIL.Image", "Image"):
        raise TypeError(f"JSON has no value of type {type(value).__name__}")
    from yeto.api.images import save_image

    return save_image(value, folder)


def _write_parquet(dataset: Any, path: Path) -> None:
    """Unlike `Dataset.to_parquet`, this includes the images that are only paths."""
    from datasets.features.features import require_storage_embed
    from datasets.table import embed_table_storage
    from pyarrow.parquet import ParquetWriter

    if not dataset.format["output_all_columns"]:
        dataset = dataset.select_columns(dataset.format["columns"])
    groups = 1
    if not require_storage_embed(dataset.features):  # Otherwise the size of a row is unknown.
        groups += _BATCH_BYTES * len(dataset.data) // (_GROUP_ROWS * dataset.data.nbytes + 1)
    with ParquetWriter(path, dataset.features.arrow_schema) as writer:
        for batch in dataset.with_format("arrow").iter(groups * _GROUP_ROWS):
            writer.write_table(embed_table_storage(batch), _GROUP_ROWS)
