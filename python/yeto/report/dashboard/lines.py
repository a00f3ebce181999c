# SPDX-License-Identifier: Apache-2.0
"""Follows a JSON Lines file that grows, and checks the values in its lines."""

import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO

Line = dict[str, Any]
Take = Callable[[Line], None]

LINE_BYTES_MAX = 4 << 20  # A longer line counts as damaged.
_PIECE_BYTES = 1 << 18
_SEEN_BYTES = 1 << 10
_ISLANDS_MAX = 4096
# What a line with a missing or mistyped member raises.
_DAMAGE = (ValueError, TypeError, LookupError, AttributeError, RecursionError)


def number(value: Any) -> float | None:
    """None for all but a number that is small enough to be summed."""
    return value if type(value) in (float, int) and -1e30 < value < 1e30 else None


def required(value: Any) -> float:
    if (found := number(value)) is None:
        raise ValueError("not a number")
    return found


def island_id(value: Any) -> int:
    if type(value) is not int or not 0 <= value < _ISLANDS_MAX:
        raise ValueError("not an island")
    return value


def text(value: Any, length_max: int = 300) -> str:
    if not isinstance(value, str):
        return ""
    return value if len(value) <= length_max else value[:length_max] + "…"


class LineFile:
    """Each line is parsed once. The last one waits for its newline."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.offset = 0  # Where the next line begins.
        self.damaged = 0
        self.unfinished = False
        self._seen = b""  # The bytes before `offset`, by which the file is recognised.

    def size(self) -> int:
        try:
            return self.path.stat().st_size
        except OSError:
            return 0

    def is_replaced(self) -> bool:
        """Whether the file no longer holds what was read. A longer copy of it does."""
        try:
            with self.path.open("rb", buffering=0) as file:
                file.seek(self.offset - len(self._seen))
                return file.read(len(self._seen)) != self._seen
        except OSError:
            return False

    def read(self, take: Take) -> Iterator[None]:
        """Passes on the new lines, and yields every few milliseconds of work."""
        try:
            with self.path.open("rb") as file:
                end = os.fstat(file.fileno()).st_size
                file.seek(self.offset)
                while self.offset < end and self._read_piece(file, take):
                    yield
                self.unfinished = self.offset < end
        except OSError:
            return

    def sample(self, take: Take, count: int) -> None:
        """Passes on the first lines, `count` evenly spaced ones, and the last."""
        size = self.size()
        try:
            with self.path.open("rb") as file:
                for _ in range(4):
                    self._pass_on(file.readline(LINE_BYTES_MAX), take)
                for at in (*(size * i // count for i in range(1, count)), size - 2048):
                    if at > file.tell():
                        file.seek(at)
                        file.readline(LINE_BYTES_MAX)
                    self._pass_on(file.readline(LINE_BYTES_MAX), take)
                for line in file.readlines(4096):
                    self._pass_on(line, take)
        except OSError:
            return

    def _read_piece(self, file: BinaryIO, take: Take) -> bool:
        """False if no complete line is left."""
        piece = file.read(_PIECE_BYTES)
        if not piece.endswith(b"\n"):
            piece += file.readline(LINE_BYTES_MAX)
        *lines, rest = piece.split(b"\n")
        for line in lines:
            self._pass_on(line, take)
        length, last = len(piece) - len(rest), piece[: len(piece) - len(rest)]
        complete = not rest
        if len(rest) >= LINE_BYTES_MAX:
            while (more := file.readline(LINE_BYTES_MAX)) and not more.endswith(b"\n"):
                pass
            if more:
                self.damaged += 1
                length, last, complete = file.tell() - self.offset, more, True
        if length:
            self.offset, self._seen = self.offset + length, last[-_SEEN_BYTES:]
        return complete and length > 0

    def _pass_on(self, line: bytes, take: Take) -> None:
        try:
            take(json.loads(line.decode()))
        except _DAMAGE:
            self.damaged += 1
