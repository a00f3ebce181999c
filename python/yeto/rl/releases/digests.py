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
from yeto.json_text import parse_json

THREADS = min(8, os.cpu_count() or 1)
_HEADER_BYTES_MAX = 100_000_000  # The limit of the safetensors format.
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
            header, ranges = _read_header(handle, size)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise YetoError("E_DAMAGED", f"{path.name} has a damaged header: {error}") from error
        with ThreadPoolExecutor(THREADS) as pool:
            each = pool.map if size > _THREADED_BYTES else map
            digests = list(each(lambda part: _hash_range(handle, part), ranges.values()))
    whole = hashlib.sha256(header + "".join(digests).encode()).hexdigest()
    return Content(size, whole, dict(zip(ranges, digests, strict=True)))


def hash_tree(files: Mapping[str, Content]) -> str:
    lines = (f"{one.sha256} {one.bytes} {name}\n" for name, one in sorted(files.items()))
    return hashlib.sha256("".join(lines).encode()).hexdigest()


def _read_header(handle: int, size: int) -> tuple[bytes, dict[str, tuple[int, int]]]:
    """The header and each tensor's range in the file, in order. Together they cover the file."""
    start = 8 + int.from_bytes(os.pread(handle, 8, 0), "little")
    if start > min(size, _HEADER_BYTES_MAX):
        raise ValueError("it is too long")
    header = os.pread(handle, start, 0)
    entries = parse_json(header[8:]).items()
    offsets = sorted((one["data_offsets"], name) for name, one in entries if name != "__metadata__")
    ranges, at = {}, start
    for (begin, end), name in offsets:
        if {type(begin), type(end)} != {int} or start + begin != at or end < begin:
            raise ValueError(f"{name} does not follow the tensor before it")
        ranges[name], at = (at, start + end), start + end
    if at != size:
        raise ValueError("the tensors do not fill the file")
    return header, ranges


def _hash_range(handle: int, part: tuple[int, int]) -> str:
    digest = hashlib.sha256()
    for at in range(*part, _READ_BYTES):
        digest.update(os.pread(handle, min(_READ_BYTES, part[1] - at), at))
    return digest.hexdigest()
