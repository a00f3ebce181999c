# SPDX-License-Identifier: Apache-2.0
"""Where samples and releases are kept: a folder, an object store or a Modal Volume.
See docs/rl/stores.md."""

import os
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote, urlsplit

from yeto.errors import YetoError
from yeto.rl.ports import Store
from yeto.rl.stores.folder import FolderStore

_REMOTE_SCHEMES = ("s3", "s3a", "r2", "oss", "gs", "az", "abfs", "abfss", "modal")


def open_store(place: str | Path) -> Store:
    """The store at a URL or in a folder. Nothing is created or contacted yet. Raises YetoError if
    the URL is invalid or its package is missing."""
    if (folder := parse_store(place)) is not None:
        return FolderStore(folder)
    from yeto.rl.stores.remote import RemoteStore

    return RemoteStore(str(place).rstrip("/"))


def parse_store(place: str | Path) -> Path | None:
    """The folder of a local store, or None for a remote one. Raises YetoError for a bad URL."""
    if "://" not in str(place):
        return Path(place)
    url = urlsplit(str(place))
    if "@" in url.netloc and not url.scheme.startswith("abfs"):
        raise YetoError(
            "E_CONFIG", "a store's URL must not contain credentials", hint="use the environment"
        )
    if url.scheme == "file" and url.netloc in ("", "localhost") and url.path:
        return Path(unquote(url.path))
    if url.scheme not in _REMOTE_SCHEMES or not url.netloc:
        hint = "use a folder, s3://BUCKET/PATH, oss://BUCKET/PATH or modal://VOLUME/PATH"
        raise YetoError("E_CONFIG", "this is not the URL of a store", str(place), hint)
    return None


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


def trainer_store(url: str | None, folder: Path, run_id: str | None, seat: int) -> Store:
    """The store of one trainer island: below `url` (--rl-store), or else in the run's `folder`."""
    root = open_store(url or folder / "rl")
    return (root.child(run_id) if url and run_id else root).child(f"trainer-{seat}")
