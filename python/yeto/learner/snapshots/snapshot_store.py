# SPDX-License-Identifier: Apache-2.0
"""Copies of an island's snapshots in an object store, made beside training.

The files of `step-000000500` become objects `step-000000500.NAME`, the manifest last: without it
the others are no snapshot. Format page: docs/formats/snapshot.md.
"""

import threading
import time
from pathlib import Path

from yeto import _core
from yeto.bridge.stores import open_store
from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.learner.process.outage import Backoff
from yeto.learner.snapshots.snapshot import MANIFEST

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
        return max(_core.snapshot_steps(self._store.keys()), default=-1)

    def fetch(self, root: Path, above: int, only: int | None = None) -> Path | None:
        """Brings the newest complete snapshot of a step after `above`, or that of step `only`, into
        `root`; None if there is none. Raises YetoError if the store cannot be read."""
        for step in _core.snapshot_steps(self._store.keys()):
            name = f"step-{step:09d}"
            if step <= above:
                break
            if only not in (None, step):
                continue
            try:
                return self._download(name, root)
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
        store = self._store
        for action, key, value in _core.plan_snapshot_upload(str(path), store.keys(), self._keep):
            if action == "delete":
                store.delete(key)
            else:
                store.put(key, Path(value) if action == "upload" else value.encode())

    def _download(self, name: str, root: Path) -> Path:
        def download(key: str, path: str, max_bytes: int) -> None:
            self._store.download(key, Path(path), max_bytes)

        manifest = self._store.get(f"{name}.{MANIFEST}", _MANIFEST_BYTES_MAX)
        _core.download_snapshot(manifest, str(root), download)
        log.info(f"snapshot {name} fetched from {self._url}")
        return root / name
