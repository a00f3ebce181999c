# SPDX-License-Identifier: Apache-2.0
"""Where samples and releases are kept: a folder, an object store or a Modal Volume.
See docs/guide/stores.md."""

import os
from contextlib import suppress
from pathlib import Path

from yeto.bridge.stores import ObjectStore, open_store, parse_store
from yeto.errors import YetoError
from yeto.rl.ports import Store
from yeto.rl.stores.folder import FolderStore

__all__ = [
    "FolderStore",
    "Store",
    "check_store",
    "open_store",
    "parse_store",
    "run_store",
    "trainer_store",
]


def check_store(place: str | Path) -> None:
    """Writes, lists, reads and deletes one small object. Raises YetoError if any of that fails."""
    store, token = open_store(place), os.urandom(8).hex()
    key = f"yeto-check-{token}"
    store.put(key, token.encode())
    try:
        if key not in store.keys() or store.get(key, len(token)) != token.encode():
            raise YetoError("E_IO", "the store does not return what was written to it", store.url)
    except YetoError:
        with suppress(YetoError):
            store.delete(key)
        raise
    store.delete(key)


def run_store(url: str | None, folder: Path, run_id: str | None) -> ObjectStore:
    """The store of a run: below `url` (--rl-store), or else in the run's `folder`."""
    root = open_store(url or folder / "rl")
    return root.child(run_id) if url and run_id else root


def trainer_store(url: str | None, folder: Path, run_id: str | None, seat: int) -> ObjectStore:
    return run_store(url, folder, run_id).child(f"trainer-{seat}")
