# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.text columns FILE…`: the rows of Parquet and Arrow files as JSON lines on stdout.

    {…}   one row
    @N    so many bytes of the file are behind the rows up to here, about
          .     the file ends
    !{…}  reading stops: an error with code, what, where and hint

Columnar files give every row every field of the whole column. Within rows, fields that are null are
left out, so that a row has the fields it was made with.
"""

import json
import math
import os
import sys
from collections.abc import Iterator
from typing import Any, BinaryIO

from yeto.errors import YetoError

BATCH_ROWS = 512
PARQUET_MAGIC = b"PAR1"
ARROW_FILE_MAGIC = b"ARROW1"  # a stream has none


def batches(path: str) -> Iterator[tuple[Any, int]]:
    """Record batches, each with the bytes of the file that are then behind it, about."""
    import pyarrow
    from pyarrow import ipc, parquet

    size = os.path.getsize(path)
    with open(path, "rb") as file:  # downloads have no suffix
        magic = file.read(len(ARROW_FILE_MAGIC))
    if magic.startswith(PARQUET_MAGIC):
        table = parquet.ParquetFile(path)
        done = 0
        for batch in table.iter_batches(batch_size=BATCH_ROWS):
            done += batch.num_rows
            yield batch, size * done // max(table.metadata.num_rows, 1)
        return
    with pyarrow.memory_map(path) as source:
        if magic == ARROW_FILE_MAGIC:
            reader = ipc.open_file(source)
            for index in range(reader.num_record_batches):
                yield from slices(
                    reader.get_batch(index), size * (index + 1) // reader.num_record_batches
                )
            return
        for batch in ipc.open_stream(source):
            yield from slices(batch, source.tell())


def slices(batch: Any, behind: int) -> Iterator[tuple[Any, int]]:
    for begin in range(0, batch.num_rows, BATCH_ROWS):
        yield batch.slice(begin, BATCH_ROWS), behind


def plain(value: Any) -> Any:
    """The value without null fields and without numbers that JSON does not have."""
    if isinstance(value, dict):
        return {key: plain(item) for key, item in value.items() if item is not None}
    if isinstance(value, list):
        return [plain(item) for item in value]
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return value


def other(value: Any) -> Any:
    """What JSON has no word for. Bytes are told by their number: no format of rows uses them."""
    if isinstance(value, bytes):
        return f"<{len(value)} bytes>"
    return value.isoformat() if hasattr(value, "isoformat") else str(value)


ENCODER = json.JSONEncoder(ensure_ascii=False, default=other, separators=(",", ":"))


def line(row: dict[str, Any]) -> bytes:
    # The fields of the row itself stay, null or not: they are the columns that messages speak of.
    return ENCODER.encode({key: plain(item) for key, item in row.items()}).encode()


def write_file(path: str, out: BinaryIO) -> None:
    for batch, behind in batches(path):
        rows = batch.to_pylist(maps_as_pydicts="lossy")
        out.write(b"\n".join([*map(line, rows), b"@%d\n" % behind]))
    out.write(b".\n")


def write_files(paths: list[str], out: BinaryIO) -> None:
    try:
        import pyarrow
    except ImportError as error:
        raise YetoError(
            "E_SETUP",
            "Parquet and Arrow files need the package pyarrow",
            paths[0],
            "pip install 'yeto[data]'",
        ) from error
    for path in paths:
        try:
            write_file(path, out)
        except (pyarrow.ArrowException, UnicodeDecodeError, EOFError) as error:
            text = str(error).partition("\n")[0]
            raise YetoError("E_DATA", f"the file cannot be read: {text}", path) from error


def main(paths: list[str]) -> int:
    out = sys.stdout.buffer
    try:
        write_files(paths, out)
        out.flush()
    except BrokenPipeError:  # the reader has all it wants
        os.dup2(os.open(os.devnull, os.O_WRONLY), out.fileno())
    except (YetoError, OSError) as error:
        known = error if isinstance(error, YetoError) else YetoError("E_IO", str(error))
        told = {"code": known.code, "what": known.what, "where": known.where, "hint": known.hint}
        out.write(b"!" + json.dumps(told).encode() + b"\n")
        return 1
    return 0
