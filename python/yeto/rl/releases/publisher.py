# SPDX-License-Identifier: Apache-2.0
"""The trainer's side of releases: it is their only writer, and deletes those that nobody needs."""

import re
import shutil
import threading
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from yeto.errors import YetoError
from yeto.learner.heartbeat import report_progress
from yeto.rl.ports import Probe, Store
from yeto.rl.releases.delta import write_delta
from yeto.rl.releases.digests import THREADS, Content, hash_file, hash_tree
from yeto.rl.releases.manifest import (
    DATA_SUFFIX,
    File,
    Manifest,
    Release,
    is_file_name,
    object_name,
    read_manifest,
    release_key,
    release_keys,
    version_of,
)


@dataclass(frozen=True)
class _Kept:
    """What collection must know about a release."""

    needs: str | None  # The parent, if the release cannot be built without it.
    objects: frozenset[str]


class Publisher:
    """Publishes releases of one `kind`: "adapter", "delta" or "full". `provenance` must be JSON.
    Calls block and are thread-safe. They raise YetoError, and may then be repeated."""

    def __init__(
        self,
        store: Store,
        scratch: Path,
        kind: str,
        full_every: int,
        keep: int,
        provenance: Mapping[str, Any],
    ) -> None:
        self._store, self._kind, self._provenance = store, kind, provenance
        self._full_every, self._keep = full_every, keep
        self._scratch = scratch / "publisher"
        self._weights = self._scratch / "newest"  # The files of `_newest`.
        self._lock = threading.Lock()
        self._newest: Manifest | None = None
        self._first_version = self._full_version = 0
        self._timeline: dict[str, _Kept] = {}
        shutil.rmtree(self._scratch, ignore_errors=True)

    def publish(self, folder: Path, version: int, probe: Probe | None) -> Release:
        """Publishes the files of `folder`, and takes the folder away if that succeeds."""
        with self._exclusive():
            newest = self._newest
            follows = newest is not None and newest.release.version < version
            previous = newest if follows else None
            full = not follows or version - self._full_version >= self._full_every
            manifest = self._upload(folder, version, previous, full)
            manifest = replace(manifest, probe=probe)
            self._commit(manifest)
            if not follows:
                self._first_version = version
                self._timeline = {manifest.release.key: self._timeline[manifest.release.key]}
            if full:
                self._full_version = version
            self._newest = None  # If the move fails, the next release must not be a delta.
            shutil.rmtree(self._weights, ignore_errors=True)
            shutil.move(folder, self._weights)
            self._newest = manifest
            return manifest.release

    def weights_digest(self) -> str | None:
        """A digest of the newest release's tensors alone, without its configuration files."""
        files = self._newest.files if self._newest else {}
        weights = {name: file.content for name, file in files.items() if file.content.tensors}
        return hash_tree(weights) if weights else None

    def collect(self, in_use: Collection[int]) -> None:
        """Keeps the newest `keep` releases, all from the oldest version in use, and what they are
        built from. Deletes the rest, an abandoned timeline and unfinished uploads included."""
        with self._exclusive():
            if self._newest is None:
                return
            names = self._store.keys()
            stored = release_keys(names)
            self._adopt(stored)
            keys = sorted(self._timeline, key=version_of)
            oldest = min([version_of(keys[-self._keep :][0]), *in_use])
            kept = {key for key in keys if version_of(key) >= oldest}
            for key in reversed(keys):
                if key in kept and (parent := self._timeline[key].needs):
                    kept.add(parent)
            self._timeline = {key: self._timeline[key] for key in keys if key in kept}
            # Children go before their parents, and manifests before their data.
            for key in reversed(stored):
                if key not in kept:
                    self._store.delete(f"{key}.json")
            needed = {name for one in self._timeline.values() for name in one.objects}
            for name in names:
                if re.fullmatch(f"[0-9a-f]{{64}}{DATA_SUFFIX}", name) and name not in needed:
                    self._store.delete(name)

    @contextmanager
    def _exclusive(self) -> Iterator[None]:
        with self._lock:
            try:
                yield
            except OSError as error:
                what = f"a release cannot be prepared: {error}"
                raise YetoError("E_IO", what, str(self._scratch), "free disk space") from error

    def _adopt(self, stored: list[str]) -> None:
        """Those of an earlier process belong to this timeline if they precede its start."""
        for key in stored:
            if key not in self._timeline and version_of(key) < self._first_version:
                try:
                    self._remember(read_manifest(self._store, key))
                except YetoError as error:
                    if error.code not in ("E_DAMAGED", "E_NOT_FOUND"):
                        raise

    def _remember(self, manifest: Manifest) -> None:
        needs = manifest.parent if manifest.release.kind == "delta" else None
        self._timeline[manifest.release.key] = _Kept(needs, frozenset(manifest.objects()))

    def _commit(self, manifest: Manifest) -> None:
        self._store.put(f"{manifest.release.key}.json", manifest.encode())
        self._remember(manifest)

    def _upload(
        self, folder: Path, version: int, previous: Manifest | None, full: bool
    ) -> Manifest:
        """Uploads the data. With `full` that is every file, also if it is unchanged. A full release
        in a chain has deltas as well, for the readers that have its parent."""
        names = sorted(p.relative_to(folder).as_posix() for p in folder.rglob("*") if p.is_file())
        if odd := [name for name in names if not is_file_name(name)]:
            raise YetoError("E_DATA", f"a release cannot hold a file named {odd[0]!r}", str(folder))
        if not any(name.endswith(".safetensors") for name in names):
            raise YetoError("E_DATA", "there are no weights to publish", str(folder))
        self._scratch.mkdir(parents=True, exist_ok=True)

        def upload(name: str) -> tuple[File, int]:
            before = previous.files.get(name) if previous else None
            content, delta = hash_file(folder / name), None
            if before and before.content == content and not full:
                return File(content, before.stored, None), 0
            if before and before.content != content and before.content.bytes == content.bytes:
                delta = self._upload_delta(folder, name, content)
            if stored := full or delta is None:
                self._store.put(object_name(content), folder / name)
            report_progress()  # The last release of a large model may outlast a deadline.
            size = (content.bytes if stored else 0) + (delta.bytes if delta else 0)
            return File(content, stored, delta), size

        with ThreadPoolExecutor(THREADS) as pool:
            results = list(pool.map(upload, names))
        files = {name: file for name, (file, _) in zip(names, results, strict=True)}
        sha256 = hash_tree({name: file.content for name, file in files.items()})
        kind = self._kind
        parent = previous.release.key if previous and kind == "delta" else None
        if kind == "delta" and all(file.stored for file in files.values()):
            kind = "full"
        sent = sum(size for _, size in results)
        release = Release(release_key(version, sha256), version, kind, sent, sha256)
        return Manifest(release, parent, files, None, self._provenance)

    def _upload_delta(self, folder: Path, name: str, content: Content) -> Content | None:
        """None if the file itself is the better choice."""
        if self._kind != "delta" or not content.tensors:
            return None
        path = self._scratch / f"delta-{threading.get_ident()}"
        try:
            write_delta(self._weights / name, folder / name, path)
            delta = hash_file(path)
            if delta.bytes >= content.bytes:
                return None
            self._store.put(object_name(delta), path)
            return delta
        finally:
            path.unlink(missing_ok=True)
