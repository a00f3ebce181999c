# SPDX-License-Identifier: Apache-2.0
"""The digests of a release. Each byte is hashed once: the digest of a safetensors file is made of
its header and the digests of its tensors."""

import hashlib
import os
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from yeto.errors import YetoError
from yeto.learner.model.tensor_file import parse_header

THREADS = min(8, os.cpu_count() or 1)
_READ_BYTES = 1 << 19
_THREADED_BYTES = 32 << 20


@dataclass(frozen=True)
class Content:
    """What identifies the bytes of a file. `tensors` is empty unless it is a safetensors file."""

    bytes: int
    sha256: str
    tensors: Mapping[str, str]


def hash_file(path: Path) -> Content:
    """Raises YetoError (E_DAMAGED) if a file named *.safetensors is not one."""
    with open(path, "rb", buffering=0) as file:
        handle = file.fileno()
        size = os.fstat(handle).st_size
        if path.suffix != ".safetensors":
            return Content(size, _hash_range(handle, (0, size)), {})
        try:
            start, entries = parse_header(file)
        except ValueError as error:
            raise YetoError("E_DAMAGED", f"{path.name} has a damaged header: {error}") from error
        header = os.pread(handle, start, 0)
        offsets = sorted((one["data_offsets"], name) for name, one in entries.items())
        ranges = {name: (start + begin, start + end) for (begin, end), name in offsets}
        with ThreadPoolExecutor(THREADS) as pool:
            each = pool.map if size > _THREADED_BYTES else map
            digests = list(each(lambda part: _hash_range(handle, part), ranges.values()))
    whole = hashlib.sha256(header + "".join(digests).encode()).hexdigest()
    return Content(size, whole, dict(zip(ranges, digests, strict=True)))


def hash_tree(files: Mapping[str, Content]) -> str:
    lines = (f"{one.sha256} {one.bytes} {name}\n" for name, one in sorted(files.items()))
    return hashlib.sha256("".join(lines).encode()).hexdigest()


def _hash_range(handle: int, part: tuple[int, int]) -> str:
    digest = hashlib.sha256()
    for at in range(*part, _READ_BYTES):
        digest.update(os.pread(handle, min(_READ_BYTES, part[1] - at), at))
    return digest.hexdigest()
