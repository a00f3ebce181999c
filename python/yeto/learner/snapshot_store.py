# SPDX-License-Identifier: Apache-2.0
"""Copies of an island's snapshots in an object store, made beside training.

The files of `step-000000500` become objects `step-000000500.NAME`, the manifest last: without it
the others are no snapshot. Format page: docs/formats/snapshot.md.
"""

import json
import os
import re
import shutil
import threading
import time
from pathlib import Path
from typing import Any

from yeto.bridge.stores import open_store
from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.learner.log import log
from yeto.learner.outage import Backoff
from yeto.learner.snapshot import MANIFEST, check

_KEY = re.compile(r"(step-\d{9,})\.([\w.-]+)")
_MANIFEST_BYTES_MAX = 64 << 20
# Of one snapshot; anything else is wrong with the store itself.
_DAMAGE = ("E_DAMAGED", "E_DATA", "E_NOT_FOUND")


class Copies:
    """The copies of one island below a URL or folder; the newest `keep` stay. Raises YetoError
    where the package for object stores is missing or the URL names none."""

    def __init__(self, url: str, keep: int) -> None:
        self._store = open_store(url)
        self._url = url
        self._keep = keep
        self._changed = threading.Condition()
        self._next: Path | None = None
        self.current: Path | None = None  # is being copied: its files must stay
        self.saved: Path | None = None  # the newest that the store has acknowledged
        self.error: str | None = None  # of the last attempt
        self.seconds = 0.0  # how long the last copy took
        self._backoff = Backoff()

    def offer(self, path: Path) -> None:
        """Has a complete snapshot copied, in place of one that still waits. From any thread."""
        with self._changed:
            idle = self.current is None and self._next is None
            self._next = path
            self._changed.notify_all()
        if idle:
            threading.Thread(target=self._run, name="snapshot copy", daemon=True).start()

    def wait(self, seconds: float) -> bool:
        """Until nothing is to be copied any more, at most so long. Whether that is so."""
        with self._changed:
            return self._changed.wait_for(
                lambda: self.current is None and self._next is None, seconds
            )

    def newest(self) -> int:
        """The step of the newest complete copy, -1 if there is none. Raises YetoError if the store
        cannot be read."""
        return max(map(_step, self._complete(self._keys())), default=-1)

    def fetch(self, root: Path, above: int, only: int | None = None) -> Path | None:
        """Brings the newest complete snapshot of a step after `above`, or that of step `only`, into
        `root`; None if there is none. Raises YetoError if the store cannot be read."""
        for name in sorted(self._complete(self._keys()), key=_step, reverse=True):
            if _step(name) <= above:
                break
            if only not in (None, _step(name)):
                continue
            try:
                return self._bring(name, root / name)
            except YetoError as error:
                if error.code not in _DAMAGE:
                    raise
                log.info(f"skipping a damaged snapshot: {name} in {self._url}: {error.what}")
        return None

    def _run(self) -> None:
        while (path := self._take()) is not None:
            begun = time.monotonic()
            try:
                self._copy(path)
            except Exception as error:  # whatever an SDK does, training goes on
                self.error = what = error.what if isinstance(error, YetoError) else repr(error)
                log.warning(f"{path.name} was not copied to {self._url}: {what}")
                if isinstance(error, YetoError) and (pause := self._backoff.next_pause()):
                    with self._changed:  # A newer snapshot takes its place.
                        self._next = self._changed.wait_for(lambda: self._next, pause) or path
                continue
            self.error, self._backoff = None, Backoff()
            self.saved, self.seconds = path, time.monotonic() - begun
            log.info(f"snapshot {path.name} saved in {self._url}")

    def _take(self) -> Path | None:
        with self._changed:
            self.current, self._next = self._next, None
            self._changed.notify_all()
            return self.current

    def _copy(self, path: Path) -> None:
        files = json.loads((path / MANIFEST).read_text(encoding="utf-8"))["files"]
        # An earlier process may have copied the same step: nobody may find half of each.
        self._store.delete(f"{path.name}.{MANIFEST}")
        for name in (*files, MANIFEST):
            self._store.put(f"{path.name}.{name}", path / name)
        self._prune()

    def _prune(self) -> None:
        """Removes older copies, and what copies that were broken off have left."""
        keys = self._keys()
        kept = sorted(self._complete(keys), key=_step, reverse=True)[: self._keep]
        old = [key for key, (name, _) in keys.items() if name not in kept]
        for key in sorted(old, key=lambda key: not key.endswith(MANIFEST)):
            self._store.delete(key)

    def _keys(self) -> dict[str, tuple[str, str]]:
        """Snapshot and file of each object that belongs to one."""
        found = {key: _KEY.fullmatch(key) for key in self._store.keys()}
        return {key: (match[1], match[2]) for key, match in found.items() if match}

    @staticmethod
    def _complete(keys: dict[str, tuple[str, str]]) -> list[str]:
        return [name for name, file in keys.values() if file == MANIFEST]

    def _bring(self, name: str, final: Path) -> Path:
        folder = final.with_name(f"{name}.tmp-{os.getpid()}")
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        try:
            self._get(name, MANIFEST, folder, _MANIFEST_BYTES_MAX)
            for file, size in _sizes(folder / MANIFEST).items():
                self._get(name, file, folder, size)
            check(folder)
            shutil.rmtree(final, ignore_errors=True)
            folder.rename(final)
        finally:
            shutil.rmtree(folder, ignore_errors=True)
        log.info(f"snapshot {name} fetched from {self._url}")
        return final

    def _get(self, name: str, file: str, folder: Path, size: int) -> None:
        self._store.download(f"{name}.{file}", folder / file, size)


def _step(name: str) -> int:
    return int(name.removeprefix("step-"))


def _sizes(manifest: Path) -> dict[str, int]:
    """Bytes of each file that a manifest names. The file comes from the store: any text."""
    try:
        files: dict[str, Any] = parse_json(manifest.read_text(encoding="utf-8"))["files"]
        sizes = {str(name): int(entry["bytes"]) for name, entry in files.items()}
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise YetoError("E_DAMAGED", f"its manifest cannot be read: {error}") from error
    if not all(_KEY.fullmatch(f"step-{0:09}.{name}") for name in sizes):
        raise YetoError("E_DAMAGED", "its manifest lists files outside the snapshot")
    return sizes
