# SPDX-License-Identifier: Apache-2.0
"""The store in a folder, which the first `put` creates."""

from pathlib import Path

from yeto.bridge.stores import ObjectStore


class FolderStore(ObjectStore):
    poll_seconds = 0.05

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
