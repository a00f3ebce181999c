# SPDX-License-Identifier: Apache-2.0
"""Fills a cache together with other processes, so that each entry is computed once.

A process claims a few entries, computes them and uploads them. A claim only saves work: if two
processes get the same one, or the store fails, both compute the entries.
"""

import random
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TypeVar

from safetensors import SafetensorError, safe_open

from yeto.bridge.stores import ObjectStore
from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.tasks.diffusion.cache import CacheFolder, key_of

T = TypeVar("T")
# A claim without a new entry for so long, and for three of our own encodings, is taken over.
PATIENCE_SECONDS = 60.0
_GROUPS, _GROUP_MAX = 64, 32
_ENTRY_BYTES_MAX = 4 << 30


def has_entry(cache: CacheFolder, key: str) -> bool:
    """A power cut can leave a file that is too short."""
    try:
        with safe_open(cache.path / key, "pt"):
            return True
    except (OSError, SafetensorError):
        return False


@dataclass
class _Group:
    claim: str
    missing: list[str]
    holder: bytes | None = None
    changed: float = 0  # When its holder or its entries last changed.


class SharedCache:
    """Without a store, the work is shared by the processes that use the same folder. A replacement
    has the `worker` name of the process that it replaces, and so continues its claims."""

    def __init__(self, cache: CacheFolder, store: str | None, worker: str) -> None:
        self._cache, self._worker = cache, worker.encode()
        self._store = (
            ObjectStore(store).child(cache.path.name) if store else ObjectStore(cache.path)
        )
        self._transfers = bool(store)
        self._failed: set[str] = set()
        self._patience = PATIENCE_SECONDS

    def fill(self, keys: list[str], start: Callable[[], Callable[[str], bytes]]) -> Iterator[str]:
        """Yields each key once its entry is in the folder. Calls `start` at most once, and only if
        there is something to compute."""
        keys, size = sorted(keys), min(_GROUP_MAX, max(1, len(keys) // _GROUPS))
        parts = [keys[at : at + size] for at in range(0, len(keys), size)]
        random.Random(self._worker).shuffle(parts)
        todo = deque(_Group(f"claim-{key_of(part)}", part) for part in parts)
        compute, waited = None, 0
        with ThreadPoolExecutor(8) as pool:
            if self._transfers:
                absent = set(keys).difference(self._try("read", self._store.keys) or ())
                list(pool.map(self._upload, [key for key in absent if has_entry(self._cache, key)]))
            while todo:
                group = todo.popleft()
                yield from self._fetch(group, pool)
                if not group.missing:
                    continue
                if (is_free := self._is_free(group)) and compute is None:
                    compute = start()  # This takes long, so the group is looked at again.
                    todo.appendleft(group)
                elif is_free and compute is not None and self._claim(group):
                    yield from self._fetch(group, pool)
                    yield from self._compute(group, compute, pool)
                    waited = 0
                else:
                    todo.append(group)
                    if (waited := waited + 1) >= len(todo):
                        time.sleep(self._store.poll_seconds)
                        waited = 0

    def _fetch(self, group: _Group, pool: ThreadPoolExecutor) -> list[str]:
        present = pool.map(self._download, group.missing)
        if found := [key for key, has in zip(group.missing, present, strict=True) if has]:
            group.missing = [key for key in group.missing if key not in found]
            group.changed = time.monotonic()
        return found

    def _compute(
        self, group: _Group, compute: Callable[[str], bytes], pool: ThreadPoolExecutor
    ) -> Iterator[str]:
        uploads = []
        for key in group.missing:
            begin = time.monotonic()
            self._cache.put(key, compute(key))
            self._patience = max(self._patience, 3 * (time.monotonic() - begin))
            uploads.append(pool.submit(self._upload, key))
            yield key
        for upload in uploads:
            upload.result()
        self._try("cleaned up", lambda: self._store.delete(group.claim))

    def _is_free(self, group: _Group) -> bool:
        if (holder := self._read(group.claim)) != group.holder:
            group.holder, group.changed = holder, time.monotonic()
        return holder in (None, self._worker) or time.monotonic() - group.changed > self._patience

    def _claim(self, group: _Group) -> bool:
        """Not all stores have conditional writes, so the last writer wins."""
        self._try("written", lambda: self._store.put(group.claim, self._worker))
        return "written" in self._failed or self._read(group.claim) in (None, self._worker)

    def _download(self, key: str) -> bool:
        if has_entry(self._cache, key):
            return True
        if self._transfers and (content := self._read(key)):
            self._cache.put(key, content)
        return has_entry(self._cache, key)

    def _upload(self, key: str) -> None:
        if self._transfers:
            self._try("written", lambda: self._store.put(key, self._cache.path / key))

    def _read(self, key: str) -> bytes | None:
        return self._try("read", lambda: self._store.get(key, _ENTRY_BYTES_MAX))

    def _try(self, action: str, call: Callable[[], T]) -> T | None:
        """An action that has failed, after the store's own retries, is not waited for again."""
        try:
            return None if self._failed & {action, "read"} else call()
        except YetoError as error:
            if error.code != "E_NOT_FOUND" and action not in self._failed:
                self._failed.add(action)
                log.warning(f"continuing, but the shared cache cannot be {action}: {error.what}")
            return None
