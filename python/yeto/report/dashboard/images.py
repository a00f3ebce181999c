# SPDX-License-Identifier: Apache-2.0
"""The sample grids of a diffusion run. Their files may be missing, incomplete or late."""

import base64
import os
from pathlib import Path

from yeto.report.dashboard.native import Json

_IMAGE_BYTES_MAX = 16 << 20
_EMBEDDED_BYTES_MAX = 4 << 20


def find_image(folder: Path, island: int, name: str) -> tuple[Path, int] | None:
    """Its path and size, or None unless it is a whole JPEG file in the island's sample folder."""
    try:
        home = folder.resolve() / "islands" / str(island)
        path = (home / name).resolve()
        if path.parent != home / "samples" or not path.is_file():
            return None
        with path.open("rb") as file:
            begin, size = file.read(2), file.seek(-2, os.SEEK_END) + 2
            is_whole = begin + file.read() == b"\xff\xd8\xff\xd9"
    except (OSError, ValueError, RuntimeError):
        return None
    return (path, size) if is_whole and size <= _IMAGE_BYTES_MAX else None


def mark_images(document: Json, folder: Path) -> None:
    """Gives each sample the `bytes` of its image, or 0 while it has not arrived."""
    for sample in document["samples"]:
        found = find_image(folder, sample["island"], sample["image"])
        sample["bytes"] = found[1] if found else 0


def embed_images(document: Json, folder: Path) -> None:
    """As many as fit: the last, the first, and then ever finer steps between them."""
    mark_images(document, folder)
    samples, left = document["samples"], _EMBEDDED_BYTES_MAX
    last = len(samples) - 1
    for index in sorted(range(last + 1), key=lambda i: (i != last, i != 0, -(i & -i))):
        sample = samples[index]
        if 0 < sample["bytes"] <= left:
            left -= sample["bytes"]
            content = (folder / "islands" / str(sample["island"]) / sample["image"]).read_bytes()
            sample["data"] = "data:image/jpeg;base64," + base64.b64encode(content).decode()
