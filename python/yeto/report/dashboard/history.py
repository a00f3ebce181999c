# SPDX-License-Identifier: Apache-2.0
"""The history of a run: its tape and the metrics of its islands, read incrementally."""

from collections.abc import Iterator, Mapping
from pathlib import Path

from yeto.report.dashboard.island import IslandHistory
from yeto.report.dashboard.lines import LineFile
from yeto.report.dashboard.tape import TapeHistory
from yeto.report.records import tape_parser

_POINTS_OF_RUN, _POINTS_MIN, _POINTS_MAX = 16_000, 64, 1000
_SAMPLED_LINES_OF_RUN, _SAMPLED_LINES_MAX = 3000, 300


def metrics_files(folder: Path) -> dict[int, Path]:
    found = folder.glob("islands/*/metrics.jsonl")
    return {int(path.parent.name): path for path in found if path.parent.name.isdecimal()}


class History:
    def __init__(self, tape: Path | None, island_count: int) -> None:
        """`island_count` divides the points that are kept among the islands."""
        self._points_max = min(_POINTS_MAX, max(_POINTS_MIN, _POINTS_OF_RUN // (island_count or 1)))
        self._files: dict[int, LineFile] = {}
        self._islands: dict[int, IslandHistory] = {}
        self._parse_tape = tape_parser(lambda seat, _: seat in self._files)
        self._tape_file = LineFile(tape, self._parse_tape) if tape else None
        self.tape = TapeHistory(self._files, self._points_max)

    @property
    def islands(self) -> dict[int, IslandHistory]:
        """The tape stands in for an island whose metrics file is not here."""
        return dict(sorted((self.tape.islands | self._islands).items()))

    def follow(self, metrics: Mapping[int, Path]) -> None:
        """Adds new files, and forgets what was read of files that have been replaced."""
        for seat, path in metrics.items():
            if seat not in self._files or self._files[seat].is_replaced():
                self._files[seat] = LineFile(path)
                self._islands[seat] = IslandHistory(self._points_max)
        if self._tape_file and self._tape_file.is_replaced():
            self._tape_file = LineFile(self._tape_file.path, self._parse_tape)
            self.tape = TapeHistory(self._files, self._points_max)

    def read(self) -> Iterator[None]:
        """Reads what is new, and yields every few milliseconds of work."""
        for seat, file in self._files.items():
            yield from file.read(self._islands[seat].take)
        if self._tape_file:
            yield from self._tape_file.read(self.tape.take)

    def preview(self) -> "History":
        """The rough shape of the curves, in a time that does not grow with the files."""
        out = History(None, len(self._files))
        count = min(_SAMPLED_LINES_MAX, _SAMPLED_LINES_OF_RUN // (len(self._files) or 1) + 2)
        for seat, file in self._files.items():
            out._islands[seat] = IslandHistory(self._points_max, sampled=True)
            LineFile(file.path).sample(out._islands[seat].take, count)
        return out

    def bytes_read(self) -> int:
        return sum(file.offset for file in self._all_files())

    def bytes_unread(self) -> int:
        return sum(max(0, file.size() - file.offset) for file in self._all_files())

    def damaged_lines(self, growing: bool) -> int:
        """An unfinished last line counts once nobody can finish it any more."""
        return sum(file.damaged + (file.unfinished and not growing) for file in self._all_files())

    def _all_files(self) -> list[LineFile]:
        return [*self._files.values(), *filter(None, [self._tape_file])]
