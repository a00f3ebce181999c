# SPDX-License-Identifier: Apache-2.0
"""Moves snapshot files between the nodes of an island, which share no disk. The whole snapshot is
kept on the node of rank 0. A file travels in pieces, each after its length, and ends with a 0."""

import json
import shutil
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np

from yeto import _core
from yeto.learner.heartbeat import report_progress
from yeto.learner.ranks import Ranks
from yeto.text.tokenizer import file_digest

_PIECE = 16 << 20


def send_file(ranks: Ranks, to: int, parts: Iterable[Any]) -> None:
    """`parts` are buffers of bytes."""
    for part in (memoryview(one) for one in parts):
        for begin in range(0, len(part), _PIECE):
            piece = np.array(part[begin : begin + _PIECE], np.uint8)
            ranks.send(np.array([len(piece)], np.int64), to)
            ranks.send(piece, to)
    ranks.send(np.zeros(1, np.int64), to)


def receive_file(ranks: Ranks, of: int) -> Iterator[memoryview]:
    """The sender waits until all pieces are taken."""
    length = np.zeros(1, np.int64)
    while True:
        ranks.receive_(length, of)
        if not length[0]:
            return
        piece = np.empty(int(length[0]), np.uint8)
        ranks.receive_(piece, of)
        yield piece.data


@contextmanager
def on_every_node(path: Path, names: Iterable[str], scratch: Path, ranks: Ranks) -> Iterator[Path]:
    """A folder in which this rank can read the files `names` of rank 0's folder `path`. Nodes that
    lack them get a temporary copy below `scratch`. All ranks call it."""
    names = list(names)
    missing = ranks.rank > 0 and not all((path / name).exists() for name in names)
    copy = scratch / f"{path.name}.tmp-{ranks.share(uuid.uuid4().hex)}"
    receives = missing and _create(copy)  # One rank of each node.
    try:
        for rank in (rank for rank, does in enumerate(ranks.gather(receives)) if does):
            listed = ranks.first(lambda: _listed(path, names))
            if ranks.rank == 0:
                send_file(ranks, rank, (piece for name in names for piece in _pieces(path / name)))
            elif ranks.rank == rank:
                _receive_folder(ranks, listed, copy)
        ranks.gather(None)
        yield copy if missing else path
        ranks.gather(None)
    finally:
        if receives:
            shutil.rmtree(copy, ignore_errors=True)


def _listed(path: Path, names: list[str]) -> list[tuple[str, int, str]]:
    """The name, size and SHA-256 of each file, from the folder's manifest if that has them."""
    try:
        files = json.loads((path / "MANIFEST.json").read_bytes())["files"]
        return [(name, files[name]["bytes"], files[name]["sha256"]) for name in names]
    except (FileNotFoundError, KeyError):
        return [(name, *file_digest(path / name)) for name in names]


def _receive_folder(ranks: Ranks, listed: list[tuple[str, int, str]], folder: Path) -> None:
    pieces = receive_file(ranks, 0)
    try:
        _core.receive_files(listed, str(folder), lambda: bytes(next(pieces, b"")))
    finally:
        for _ in pieces:  # An error must not leave the sender waiting.
            pass


def _create(folder: Path) -> bool:
    try:
        folder.mkdir(parents=True)
    except FileExistsError:
        return False
    return True


def _pieces(path: Path) -> Iterator[bytes]:
    with open(path, "rb") as file:
        while piece := file.read(_PIECE):
            report_progress()
            yield piece
