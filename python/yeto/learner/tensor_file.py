# SPDX-License-Identifier: Apache-2.0
"""The header of a safetensors file, with the offsets that the library does not tell."""

import json
import os
from typing import Any, BinaryIO

from yeto.json_text import parse_json

_HEADER_BYTES_MAX = 100_000_000  # The limit of the format.


def parse_header(file: BinaryIO) -> tuple[int, dict[str, Any]]:
    """Where the data begins, and each tensor's entry. Raises ValueError unless the tensors cover
    the rest of the file."""
    size = file.seek(0, os.SEEK_END)
    file.seek(0)
    start = at = 8 + int.from_bytes(file.read(8), "little")
    if size < 8:
        raise ValueError(f"it has only {size} bytes")
    if start > min(size, _HEADER_BYTES_MAX):
        raise ValueError("the header is longer than the file")
    try:
        entries = parse_json(file.read(start - 8))
        entries.pop("__metadata__", None)
        for (begin, end), name in sorted((v["data_offsets"], k) for k, v in entries.items()):
            if {type(begin), type(end)} != {int} or start + begin != at or end < begin:
                raise ValueError(f"{name} does not follow the tensor before it")
            at = start + end
    except (LookupError, TypeError, AttributeError) as error:
        raise ValueError(f"the header is not a list of tensors: {error}") from error
    if at != size:
        raise ValueError(f"{size} bytes, but the header expects {at}{' (truncated)' * (size < at)}")
    return start, entries


def pack_header(entries: dict[str, Any]) -> bytes:
    """The bytes before the data."""
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text
