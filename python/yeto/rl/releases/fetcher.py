# SPDX-License-Identifier: Apache-2.0
"""The reader's side of releases. Each one is built and verified in a folder of its own, so the
copy that an engine serves never changes."""

import functools
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

from yeto.errors import YetoError
from yeto.rl.ports import Policy, Store
from yeto.rl.releases.delta import apply_deltas
from yeto.rl.releases.digests import THREADS, Content, hash_file
from yeto.rl.releases.handover import link_or_copy
from yeto.rl.releases.manifest import File, Manifest, object_name, read_manifest, release_keys

_DAMAGE = ("E_DAMAGED", "E_NOT_FOUND", "E_DATA")  # Any other error is about the store itself.


class Fetcher:
    """Calls block, and must not overlap."""

    def __init__(self, store: Store, scratch: Path) -> None:
        self._store = store
        self._scratch = scratch.absolute() / "policies"
        self._held: dict[str, Manifest] = {}  # Verified copies, each in the folder of its key.
        shutil.rmtree(self._scratch, ignore_errors=True)

    def fetch(self, key: str) -> Policy:
        """Exactly this release, from deltas if it can and otherwise from the newest full release
        before it. Raises YetoError: E_DAMAGED if neither works, E_NOT_FOUND, or the store's."""
        try:
            if key not in self._held:
                self._held[key] = self._build(key)
        except OSError as error:
            what = f"release {key} cannot be written: {error}"
            raise YetoError("E_IO", what, str(self._scratch), "free disk space") from error
        release, probe = self._held[key].release, self._held[key].probe
        return Policy(self._scratch / key, release.version, release.kind == "adapter", probe)

    def retire(self, serving: Policy) -> None:
        """Deletes all other copies."""
        for key in [key for key in self._held if key != serving.folder.name]:
            del self._held[key]
            shutil.rmtree(self._scratch / key, ignore_errors=True)

    def _build(self, key: str) -> Manifest:
        read = functools.cache(functools.partial(read_manifest, self._store))
        manifest = read(key)
        self._scratch.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=self._scratch) as temporary:
            folder = Path(temporary, key)
            folder.mkdir()
            with ThreadPoolExecutor(THREADS) as pool:
                list(pool.map(lambda name: self._obtain(read, key, name, folder), manifest.files))
            shutil.rmtree(self._scratch / key, ignore_errors=True)
            folder.rename(self._scratch / key)
        return manifest

    def _obtain(self, read: Callable[[str], Manifest], key: str, name: str, folder: Path) -> None:
        """Builds one file in the first way that gives the right digest."""
        target, problems = folder / name, []
        target.parent.mkdir(parents=True, exist_ok=True)
        try:
            for source, deltas in self._routes(read, key, name):
                try:
                    self._assemble(source, deltas, target)
                    _verify(target, read(key).files[name].content)
                except YetoError as error:
                    if error.code not in _DAMAGE:
                        raise
                    problems.append(error.what)
                    target.unlink(missing_ok=True)
                    continue
                return
        except YetoError as error:
            if error.code not in _DAMAGE:
                raise
            problems.append(error.what)
        reasons = "; ".join(dict.fromkeys(problems)) or "no full release holds it"
        what = f"release {key} is damaged: {name} cannot be built: {reasons}"
        raise YetoError("E_DAMAGED", what, self._store.url)

    def _routes(
        self, read: Callable[[str], Manifest], key: str, name: str
    ) -> Iterator[tuple[Path | Content, list[Content]]]:
        """A file on this machine or in the store, and the deltas that lead from it to the goal."""
        here = {
            held.files[name].content.sha256: self._scratch / held_key / name
            for held_key, held in self._held.items()
            if name in held.files
        }
        oldest = min((held.release.version for held in self._held.values()), default=0)
        try:
            for version, file, deltas in _history(
                lambda k: self._held.get(k) or read(k), key, name
            ):
                if not here or sum(delta.bytes for delta in deltas) > file.content.bytes:
                    break
                if file.content.sha256 in here:
                    yield here[file.content.sha256], deltas
                if file.content.sha256 in here or version <= oldest:
                    break
        except YetoError as error:
            if error.code not in _DAMAGE:  # A version was missed, and has been collected.
                raise
        tried = set()
        for _, file, deltas in _history(read, key, name):
            if file.stored and file.content.sha256 not in tried:
                tried.add(file.content.sha256)
                yield file.content, deltas

    def _assemble(self, source: Path | Content, deltas: list[Content], target: Path) -> None:
        with TemporaryDirectory(dir=self._scratch) as temporary:
            # Deltas come first, so that a damaged one costs no full download.
            paths = [Path(temporary, object_name(delta)) for delta in deltas]
            for delta, path in zip(deltas, paths, strict=True):
                self._download(delta, path)
                _verify(path, delta)
            start = Path(temporary, "start") if deltas else target
            if isinstance(source, Content):
                self._download(source, start)
            elif not source.is_file():
                raise YetoError("E_DAMAGED", f"the local copy of {source.name} is missing")
            else:
                link_or_copy(source, start)
            if deltas:
                apply_deltas(start, paths, target)

    def _download(self, content: Content, path: Path) -> None:
        try:
            self._store.download(object_name(content), path, content.bytes)
        except YetoError as error:
            if error.code not in _DAMAGE:
                raise
            raise YetoError("E_DAMAGED", f"{object_name(content)}: {error.what}") from error


def verify_releases(store: Store) -> None:
    """Builds every stored release as a rollout worker would. Raises YetoError: E_DAMAGED,
    E_NOT_FOUND if there is none, or the store's."""
    keys = release_keys(store.keys())
    if not keys:
        raise YetoError("E_NOT_FOUND", "the store has no releases", store.url)
    with TemporaryDirectory() as scratch:
        for key in keys:
            try:  # A new reader each time, so that no earlier copy stands in for stored data.
                Fetcher(store, Path(scratch)).fetch(key)
            except YetoError:
                if key in release_keys(store.keys()):  # Otherwise the trainer has collected it.
                    raise


def _history(
    read: Callable[[str], Manifest], key: str | None, name: str
) -> Iterator[tuple[int, File, list[Content]]]:
    """A file in a release and then in each ancestor, with the deltas that lead back from there."""
    deltas: list[Content] = []
    later: File | None = None
    while key and (file := (manifest := read(key)).files.get(name)):
        if later and not later.delta and later.content != file.content:
            return
        yield manifest.release.version, file, deltas
        deltas = [file.delta, *deltas] if file.delta else deltas
        key, later = manifest.parent, file


def _verify(path: Path, expected: Content) -> None:
    found = hash_file(path)
    if found != expected:
        odd = (name for name, one in expected.tensors.items() if found.tensors.get(name) != one)
        raise YetoError("E_DAMAGED", f"{next(odd, path.name)} does not match its SHA-256")
