# SPDX-License-Identifier: Apache-2.0
"""A store in a cloud, through the bridge's modules for object stores and Modal Volumes."""

from pathlib import Path

from yeto.bridge.store import module_for
from yeto.rl.stores.keys import checked


class RemoteStore:
    """Implements `Store`. It never uses conditional writes."""

    poll_seconds = 1.0

    def __init__(self, url: str) -> None:
        self.url = url
        self._calls = module_for(url)
        self._calls.check(url)

    def child(self, name: str) -> "RemoteStore":
        return RemoteStore(f"{self.url}/{checked(name)}")

    def put(self, key: str, content: bytes | Path) -> None:
        self._calls.write(self.url, checked(key), content)

    def get(self, key: str, max_bytes: int) -> bytes:
        content: bytes = self._calls.read(self.url, checked(key), max_bytes)
        return content

    def download(self, key: str, path: Path, max_bytes: int) -> None:
        self._calls.download(self.url, checked(key), path, max_bytes)

    def keys(self) -> list[str]:
        return list(self._calls.list_keys(self.url)["keys"])

    def delete(self, key: str) -> None:
        self._calls.delete(self.url, checked(key))
