# SPDX-License-Identifier: Apache-2.0
"""Saves rows from memory as a file. It stays, because a resumed run reads it again, and its folder
is named by its content, so that equal rows share one token cache."""

import base64
import hashlib
import io
import json
import os
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from yeto import home
from yeto.errors import YetoError

_BATCH_ROWS = 100  # Few, since they may have images.


def as_sources(keyword: str, value: Any) -> list[object]:
    """The values of --data for a path, a list of rows, a Dataset, or a list of these."""
    if isinstance(value, str | os.PathLike):
        return [value]
    is_dataset = _is_instance(value, "datasets", "Dataset")
    if not (is_dataset or isinstance(value, list | tuple)):
        raise YetoError(
            "E_TYPE",
            f"{keyword} does not take a value of type {type(value).__name__}",
            hint="pass a path, a list of dicts, or one split of a datasets.Dataset",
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
    root = Path(home(), "datasets")
    try:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=root) as scratch:
            write(rows, new := Path(scratch, name))
            with open(new, "rb") as file:
                path = root / hashlib.file_digest(file, "sha256").hexdigest()[:16] / name
            path.parent.mkdir(exist_ok=True)
            return path if path.exists() else new.replace(path)
    except OSError as error:
        raise YetoError("E_IO", f"cannot save the rows: {error}", str(root)) from error


def _write_json_lines(rows: Iterable[object], path: Path) -> None:
    with open(path, "w", encoding="utf-8") as file:
        for number, row in enumerate(rows):
            if not isinstance(row, Mapping):
                what, hint = f"the row has the type {type(row).__name__}", "make each row a dict"
                raise YetoError("E_DATA", what, f"{path.stem}[{number}]", hint)
            try:
                text = json.dumps(dict(row), ensure_ascii=False, allow_nan=False, default=_plain)
                file.write(text + "\n")
            except (TypeError, ValueError) as error:
                what, hint = f"the row cannot be saved: {error}", "convert or remove that value"
                raise YetoError("E_DATA", what, f"{path.stem}[{number}]", hint) from None


def _plain(value: Any) -> object:
    if isinstance(value, os.PathLike):
        return os.path.abspath(value)
    if hasattr(value, "tolist"):  # NumPy and PyTorch.
        return value.tolist()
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
