# SPDX-License-Identifier: Apache-2.0
"""A store in a folder. An object is written beside its place, synced and renamed."""

import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from yeto.errors import YetoError
from yeto.learner.snapshot import sync_folder
from yeto.rl.stores.keys import checked

_UNFINISHED = ".unfinished-"
_ABANDONED_SECONDS = 3600  # An unfinished file that stays unchanged for so long has no writer.


class FolderStore:
    """Implements `Store`. The folder is created by the first `put`."""

    poll_seconds = 0.05

    def __init__(self, folder: Path) -> None:
        self._folder = folder.absolute()
        self.url = str(self._folder)

    def child(self, name: str) -> "FolderStore":
        return FolderStore(self._folder / checked(name))

    def put(self, key: str, content: bytes | Path) -> None:
        path = self._folder / checked(key)
        unfinished = self._folder / f"{_UNFINISHED}{os.urandom(8).hex()}"
        with _translated(path):
            _create(self._folder)
            try:
                if isinstance(content, Path):
                    shutil.copyfile(content, unfinished)
                else:
                    unfinished.write_bytes(content)
                sync_folder(unfinished)  # It syncs a file as well.
                unfinished.replace(path)
            finally:
                unfinished.unlink(missing_ok=True)
            sync_folder(self._folder)

    def get(self, key: str, max_bytes: int) -> bytes:
        path = self._folder / checked(key)
        with _translated(path), open(path, "rb") as file:
            _check_size(path, os.fstat(file.fileno()).st_size, max_bytes)
            return file.read()

    def download(self, key: str, path: Path, max_bytes: int) -> None:
        source = self._folder / checked(key)
        with _translated(source):
            _check_size(source, source.stat().st_size, max_bytes)
            shutil.copyfile(source, path)

    def keys(self) -> list[str]:
        with _translated(self._folder):
            try:
                files = [entry for entry in os.scandir(self._folder) if entry.is_file()]
            except FileNotFoundError:
                return []
        for entry in files:
            if entry.name.startswith(_UNFINISHED):
                with suppress(OSError):
                    if time.time() - entry.stat().st_mtime > _ABANDONED_SECONDS:
                        os.unlink(entry)
        return sorted(entry.name for entry in files if not entry.name.startswith("."))

    def delete(self, key: str) -> None:
        path = self._folder / checked(key)
        with _translated(path):
            path.unlink(missing_ok=True)


@contextmanager
def _translated(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if isinstance(error, FileNotFoundError) and error.filename == str(path):
            raise YetoError("E_NOT_FOUND", "there is no such object", str(path)) from error
        what = f"the store's folder cannot be used: {error.strerror or error}"
        hint = "check its permissions and the free disk space"
        raise YetoError("E_IO", what, str(error.filename or path), hint) from error


def _check_size(path: Path, size: int, max_bytes: int) -> None:
    if size > max_bytes:
        what = f"the object has {size} bytes, more than the limit of {max_bytes}"
        raise YetoError("E_DATA", what, str(path))


def _create(folder: Path) -> None:
    """Creates a folder and its parents so that they survive a power failure."""
    if not folder.is_dir():
        _create(folder.parent)
        folder.mkdir(exist_ok=True)
        sync_folder(folder.parent)
