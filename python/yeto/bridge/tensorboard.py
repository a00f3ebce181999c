# SPDX-License-Identifier: Apache-2.0
"""The calls of the part tensorboard: it writes the rows that W&B would get as event files."""

import functools
import shutil
from pathlib import Path
from typing import Any

from tensorboardX import SummaryWriter
from tensorboardX.proto.event_pb2 import Event, SessionLog

from yeto.bridge.wandb.rows import SYNCER, Row, RowReader, step_key


class EventFiles:
    """RUN/tensorboard has a folder for each island, and one for the syncer."""

    def __init__(self, run: Path) -> None:
        self._folder = run / "tensorboard"
        self._rows = RowReader(run / "events" / "syncer.jsonl", run / "islands")
        self._writers: dict[int, SummaryWriter] = {}
        self._steps: dict[int, int] = {}
        shutil.rmtree(self._folder, ignore_errors=True)  # The reader begins at the first row.

    def write_new_rows(self) -> None:
        for row in self._rows.read():
            self._write(row)
        for writer in self._writers.values():
            writer.flush()

    def close(self) -> None:
        for writer in self._writers.values():
            writer.close()

    def _mark_start(self, row: Row, step: int) -> None:
        start = Event(session_log=SessionLog(status=SessionLog.START))
        self._writers[row.owner].file_writer.add_event(start, step, row.time)

    def _write(self, row: Row) -> None:
        if row.owner not in self._writers:
            name = "syncer" if row.owner == SYNCER else f"island-{row.owner}"
            self._writers[row.owner] = SummaryWriter(str(self._folder / name))
            self._mark_start(row, 0)  # TensorBoard takes only later marks for restarts.
        writer, values = self._writers[row.owner], dict(row.values)
        step = int(values.pop(step_key(row.owner)))
        if step < self._steps.get(row.owner, 0):  # TensorBoard drops the steps that were lost.
            self._mark_start(row, step + 1)
        self._steps[row.owner] = step
        step = int(values.pop("eval/at_step", step))
        for name, value in values.items():
            writer.add_scalar(name, value, step, row.time)


@functools.cache
def _files_of(folder: str) -> EventFiles:
    return EventFiles(Path(folder))


def upload(folder: str) -> dict[str, Any]:
    _files_of(folder).write_new_rows()
    return {}


def finish(folder: str, failed: bool) -> dict[str, Any]:
    """`failed` is not recorded, since TensorBoard has no place for it."""
    upload(folder)
    _files_of(folder).close()
    return {}


METHODS = {one.__name__: one for one in (upload, finish)}
