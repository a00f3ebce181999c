# SPDX-License-Identifier: Apache-2.0
"""Reads JSON and JSON Lines, with the native program's limit on nesting (base/json_text.h)."""

import json
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

Line = dict[str, Any]
Take = Callable[[Line], None]

LINE_BYTES_MAX = 4 << 20  # A longer line counts as damaged.
_PIECE_BYTES = 1 << 18
_SEEN_BYTES = 1 << 10
# What a line with a missing or mistyped member raises.
_DAMAGE = (ValueError, TypeError, LookupError, AttributeError, RecursionError)
DEPTH_MAX = 200
_TOO_DEEP = f"it is nested too deeply: more than {DEPTH_MAX} levels"


def parse_json(text: str | bytes) -> Any:
    """As json.loads, but too much nesting is a ValueError, not a later RecursionError."""
    try:
        value = json.loads(text)
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    if isinstance(text, str) and text.count("[") + text.count("{") < DEPTH_MAX:
        return value
    level = [value]
    for _ in range(DEPTH_MAX + 1):
        containers = [item for item in level if isinstance(item, dict | list)]
        if not containers:
            return value
        level = [
            item for one in containers for item in (one.values() if isinstance(one, dict) else one)
        ]
    raise ValueError(_TOO_DEEP)


class LineFile:
    """Follows a file that grows. Each line is parsed once. The last one waits for its newline."""

    def __init__(self, path: Path, parse: Callable[[str], Any] = json.loads) -> None:
        self.path, self._parse = path, parse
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

    def read_all(self) -> list[Any]:
        """All lines, with a last one that lacks only its newline."""
        lines: list[Any] = []
        with suppress(OSError), self.path.open("rb") as file:
            for line in file:
                self._pass_on(line, lines.append)
        return lines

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
            take(self._parse(line.decode()))
        except _DAMAGE:
            self.damaged += 1
