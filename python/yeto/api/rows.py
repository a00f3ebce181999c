# SPDX-License-Identifier: Apache-2.0
"""Saves rows from memory as a file. Equal rows get the same one, and so share a token cache."""

import base64
import datetime
import io
import json
import math
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from yeto.api.saved import saved_folder
from yeto.errors import YetoError

_BATCH_ROWS = 100  # Few, since they may have images.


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
            cells = {}
            what = "the row"
            try:
                for name, cell in row.items():
                    what = f"the column `{name}`"
                    cells[name] = _plain(cell)
                what = "the row"
                file.write(json.dumps(cells, ensure_ascii=False) + "\n")
            except (TypeError, ValueError, RecursionError) as error:
                what, hint = f"{what} cannot be saved: {error}", "convert or remove that value"
                raise YetoError("E_DATA", what, f"{path.stem}[{number}]", hint) from None


def _plain(value: Any) -> object:
    """The value in JSON's types. NaN and pandas' other missing values become null."""
    if value is None or isinstance(value, str | int):
        return value
    if isinstance(value, float):
        if math.isinf(value):
            raise ValueError("JSON has no infinite numbers")
        return None if math.isnan(value) else value
    if isinstance(value, Mapping):
        return {key: _plain(one) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(one) for one in value]
    if (pandas := sys.modules.get("pandas")) and (value is pandas.NA or value is pandas.NaT):
        return None
    if isinstance(value, datetime.date | datetime.time):
        return value.isoformat()
    if isinstance(value, os.PathLike):
        return os.path.abspath(os.path.expanduser(value))
    if hasattr(value, "tolist"):  # NumPy and PyTorch.
        return _plain(value.tolist())
    if not _is_instance(value, "PIL.Image", "Image"):
        raise TypeError(f"JSON has no value of type {type(value).__name__}")
    png, image = io.BytesIO(), value.convert("RGB") if value.mode in ("CMYK", "YCbCr") else value
    image.save(png, "PNG", exif=value.getexif())
    return f"data:image/png;base64,{base64.b64encode(png.getvalue()).decode()}"


def _write_parquet(dataset: Any, path: Path) -> None:
    """Unlike `Dataset.to_parquet`, this includes the images that are only paths."""
    from datasets.table import embed_table_storage
    from pyarrow.parquet import ParquetWriter

    if not dataset.format["output_all_columns"]:
        dataset = dataset.select_columns(dataset.format["columns"])
    with ParquetWriter(path, dataset.features.arrow_schema) as writer:
        for batch in dataset.with_format("arrow").iter(_BATCH_ROWS):
            writer.write_table(embed_table_storage(batch))
