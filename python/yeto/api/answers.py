# SPDX-License-Identifier: Apache-2.0
"""`yeto.generate`: saves what is only in memory, runs the command, and reads its rows."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterable, Mapping
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any, Unpack, overload

from yeto import home
from yeto.api.arguments import arguments
from yeto.api.command import Json, call, explained
from yeto.api.saved import saved_folder
from yeto.errors import YetoError

if TYPE_CHECKING:
    from yeto.api.keywords import GenerateFlags

type _Place = str | PathLike[str]
type _Schema = _Place | Mapping[str, Any] | type | None


@overload
def generate(
    result: _Place,
    data: _Place | Iterable[Any],
    out: None = None,
    *,
    schema: _Schema = None,
    n: int | None = None,
    **flags: Unpack[GenerateFlags],
) -> list[Json]: ...
@overload
def generate(
    result: _Place,
    data: _Place | Iterable[Any],
    out: _Place,
    *,
    schema: _Schema = None,
    n: int | None = None,
    **flags: Unpack[GenerateFlags],
) -> Json: ...
@explained()
def generate(
    result: _Place,
    data: _Place | Iterable[Any],
    out: _Place | None = None,
    *,
    schema: _Schema = None,
    n: int | None = None,
    **flags: Unpack[GenerateFlags],
) -> list[Json] | Json:
    """Answers every row, and returns the rows as dicts with the answer in `generated`. With `out`,
    it writes them to that file instead, and returns the report of `yeto generate -o json`.

    `result` is as `adapter` in `merge`. `data` is as in `launch`, but a list of strings or of
    conversations holds prompts. `schema` is a JSON Schema as a dict or file, or a Pydantic model.
    `n` is the number of answers per row. After an interruption, the same call continues.
    """
    given = {**_with_prompts(data), **flags}
    words = [os.fspath(result), *arguments("generate", given)]
    words += [] if n is None else ["-n", str(n)]
    words += [] if schema is None else [f"--schema={_schema_file(schema)}"]
    if out is not None:
        report: Json = call("generate", {"out": out}, *words)
        return report
    name = hashlib.sha256(repr([os.getcwd(), words]).encode()).hexdigest()[:16]
    path = Path(home(), "answers", f"{name}.jsonl")
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.unlink(missing_ok=True)  # An interrupted call may have left one of an older model.
    call("generate", {"out": path}, *words)
    with open(path, "rb") as file:
        rows = list(map(json.loads, file))
    path.unlink()
    return rows


def _with_prompts(data: Any) -> dict[str, Any]:
    """The keywords for `data`. A result may have been trained to ignore the column `prompt`."""
    values = data.tolist() if hasattr(data, "tolist") else data  # An array, or a column of pandas.
    if type(values).__name__ in ("Column", "Series"):  # Of `datasets` or Polars.
        values = list(values)
    if isinstance(values, list | tuple) and any(isinstance(one, str | list) for one in values):
        return {"data": [{"prompt": one} for one in values], "data_columns": "prompt=prompt"}
    return {"data": values}


def _schema_file(schema: Any) -> str:
    if isinstance(schema, str | PathLike):
        return os.fsdecode(schema)
    try:
        is_model = hasattr(schema, "model_json_schema")
        text = json.dumps(schema.model_json_schema() if is_model else schema)
    except (TypeError, ValueError) as error:
        hint = "pass a dict, the path of a file, or a Pydantic model"
        raise YetoError("E_TYPE", f"schema is not JSON: {error}", hint=hint) from None

    def write(folder: Path) -> None:
        (folder / "schema.json").write_text(text)

    return str(saved_folder("schemas", write) / "schema.json")
