# SPDX-License-Identifier: Apache-2.0
"""Where samples and releases are kept: a folder, an object store or a Modal Volume.
See docs/guide/stores.md."""

from pathlib import Path

from yeto.bridge.stores import ObjectStore, open_store, parse_store
from yeto.rl.ports import Store
from yeto.rl.stores.folder import FolderStore

__all__ = ["FolderStore", "Store", "open_store", "parse_store", "run_store", "trainer_store"]


def run_store(url: str | None, folder: Path, run_id: str | None) -> ObjectStore:
    """The store of a run: below `url` (--rl-store), or else in the run's `folder`."""
    root = open_store(url or folder / "rl")
    return root.child(run_id) if url and run_id else root


def trainer_store(url: str | None, folder: Path, run_id: str | None, seat: int) -> ObjectStore:
    return run_store(url, folder, run_id).child(f"trainer-{seat}")
