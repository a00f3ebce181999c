# SPDX-License-Identifier: Apache-2.0
"""OUT.partial, from which `yeto generate` continues. Its first line says what the answers are of.
Each other line has the answers of one row, in the order in which the rows were finished."""

import json
import os
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

from yeto._core import try_lock
from yeto.errors import YetoError

_START = b'{"schema": "yeto.generate-partial/1"'
_HEAD_BYTES_MAX = 1 << 20
_SYNC_SECONDS = 15  # A power failure loses the answers of so long, which are then generated again.


class PartialFile:
    def __init__(self, path: Path, file: BinaryIO) -> None:
        self.path, self._file = path, file
        self._synced = time.monotonic()

    def begin(self, job: Mapping[str, Any]) -> None:
        """Raises E_CONFLICT if the file has answers of another job."""
        if not self.has_answers():
            self._file.truncate(0)
            self._write(json.loads(_START + b"}") | job)
            return
        stored = _object_in(self._head()) or {}
        if changed := [name for name, value in job.items() if stored.get(name) != value]:
            what = f"the earlier answers cannot be continued; changed: {', '.join(changed)}"
            hint = "undo that, or name another --out, or delete this file to start again"
            raise YetoError("E_CONFLICT", what, str(self.path), hint)

    def has_answers(self) -> bool:
        return next(self._lines(), None) is not None

    def answers(self) -> Iterator[tuple[int, str]]:
        """Row numbers with the JSON of their answers. A torn line is ended, and passed over."""
        self._file.seek(-1, os.SEEK_END)
        if self._file.read(1) != b"\n":
            self._file.write(b"\n")
        return ((line["row"], json.dumps(line["answers"])) for line in self._lines())

    def add(self, row: int, answers: list[dict[str, Any]]) -> None:
        self._write({"row": row, "answers": answers})
        if time.monotonic() - self._synced > _SYNC_SECONDS:
            os.fsync(self._file.fileno())
            self._synced = time.monotonic()

    def _write(self, line: object) -> None:
        data = (json.dumps(line) + "\n").encode()
        while data:  # A disk that fills up takes a part first.
            data = data[self._file.write(data) :]

    def _head(self) -> bytes:
        with open(self.path, "rb") as file:
            return file.readline(_HEAD_BYTES_MAX)

    def _lines(self) -> Iterator[dict[str, Any]]:
        with open(self.path, "rb") as file:
            for line in filter(None, map(_object_in, file)):
                if line.keys() == {"row", "answers"}:
                    yield line


def _object_in(line: bytes) -> dict[str, Any] | None:
    try:
        value = json.loads(line)
    except ValueError:
        return None
    return value if isinstance(value, dict) else None


@contextmanager
def open_partial(path: Path) -> Iterator[PartialFile]:
    """Only one process has the file at a time. It is kept if it has answers and the work fails."""
    with open(path, "a+b", buffering=0) as file:
        if (lock := try_lock(os.fsencode(path), False)) is None:
            what = "another yeto generate is writing to this --out"
            raise YetoError("E_CONFLICT", what, str(path), "wait for it, or name another --out")
        file.seek(0)
        if not _START.startswith(file.read(len(_START))):
            what = "this file is in the way, and yeto generate has not written it"
            raise YetoError("E_CONFLICT", what, str(path), "move it, or name another --out")
        partial, is_done = PartialFile(path, file), False
        try:
            yield partial
            is_done = True
        finally:
            if is_done or not partial.has_answers():
                path.unlink()
            lock.release()
