# SPDX-License-Identifier: Apache-2.0
"""The header of a safetensors file, with the offsets that the library does not tell."""

import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from yeto._core import check_safetensors_header
from yeto.errors import YetoError

_HEADER_BYTES_MAX = 100_000_000  # The limit of the format.
_AGAIN = "download the model again"
# How files begin that are often mistaken for weights, and what to do about them.
_OTHER_FILES = {
    b"version ": ("a Git LFS pointer", "download its content with git lfs pull"),
    b"PK\x03\x04": ("a PyTorch pickle or a ZIP archive", "save the model as safetensors"),
    b"GGUF": ("a GGUF file", "use the model's safetensors release"),
    b"<!DOC": ("a web page", _AGAIN),
    b"<!doc": ("a web page", _AGAIN),
    b"<html": ("a web page", _AGAIN),
    bytes(8): ("blank at its start, as after an unfinished download", _AGAIN),
}


@dataclass(frozen=True)
class StoredTensor:
    """`dtype` is safetensors' name for it, and `offset` counts bytes from the file's start."""

    path: Path
    dtype: str
    shape: tuple[int, ...]
    offset: int


def read_header(path: Path) -> dict[str, StoredTensor]:
    """The tensors of a safetensors file. Raises YetoError (E_MODEL) with the cause of damage."""
    try:
        with open(path, "rb") as handle:
            first = handle.read(8)
            for mark, (kind, hint) in _OTHER_FILES.items():
                if first.startswith(mark):
                    raise YetoError("E_MODEL", f"the weight file is {kind}", str(path), hint)
            start, header = parse_header(handle)
        return {
            name: StoredTensor(
                path, one["dtype"], tuple(one["shape"]), start + one["data_offsets"][0]
            )
            for name, one in header.items()
        }
    except FileNotFoundError as error:
        raise YetoError(
            "E_MODEL",
            f"the weight file {path.name} is missing",
            str(path.parent),
            "download the model again",
        ) from error
    except OSError as error:
        raise YetoError(
            "E_MODEL", f"the weight file cannot be read: {error.strerror}", str(path)
        ) from error
    except ValueError as error:
        raise YetoError(
            "E_MODEL", f"the weight file is damaged: {error}", str(path), "download the model again"
        ) from error


def parse_header(file: BinaryIO) -> tuple[int, dict[str, Any]]:
    """Where the data begins, and each tensor's entry. Raises ValueError unless the tensors cover
    the rest of the file."""
    size = file.seek(0, os.SEEK_END)
    file.seek(0)
    start = 8 + int.from_bytes(file.read(8), "little")
    if start > min(size, _HEADER_BYTES_MAX):
        raise ValueError(f"it has only {size} bytes, which is too few for its header")
    text = file.read(start - 8)
    check_safetensors_header(text, size - start)
    entries = json.loads(text)
    entries.pop("__metadata__", None)
    return start, entries


def pack_header(entries: dict[str, Any]) -> bytes:
    """The bytes before the data."""
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text
