# SPDX-License-Identifier: Apache-2.0
"""Pages and images at a path that a user names, by the rules of src/yeto/base/output_file.h."""

import os
from pathlib import Path

from yeto.errors import YetoError

PAGE_MARK = '<meta name="generator" content="Yeto">'
IMAGE_MARK = "Drawn by Yeto"
_MARKED_BYTES = 4096


def check_output(path: Path, mark: str) -> None:
    """Raises YetoError unless `path` is new, empty, a pipe, a character device, or an earlier
    output, which has `mark`."""
    try:
        if not path.exists() or path.is_fifo() or path.is_char_device():
            return
        if not path.is_file():
            what = "the output path is a folder, a socket or a disk"
            raise YetoError("E_CONFLICT", what, str(path), "name a file or a pipe")
        with path.open("rb") as file:
            start = file.read(_MARKED_BYTES)
    except OSError as error:
        raise YetoError("E_IO", f"cannot create file: {error.strerror}", str(path)) from None
    if start and mark.encode() not in start:
        what = "the output file exists, and is not an earlier output of this command"
        raise YetoError("E_CONFLICT", what, str(path), "name another file, or remove this one")


def write_output(path: Path, content: bytes) -> None:
    """After `check_output`. It follows a link, and replaces a file atomically. Raises YetoError."""
    try:
        if path.is_fifo() or path.is_char_device():
            path.write_bytes(content)
            return
        target = path.resolve()
        target.parent.mkdir(parents=True, exist_ok=True)
        partial = target.with_name(f".{target.name}.{os.getpid()}")
        try:
            partial.write_bytes(content)
            partial.replace(target)
        finally:
            partial.unlink(missing_ok=True)
    except OSError as error:
        raise YetoError("E_IO", f"cannot write file: {error.strerror}", str(path)) from None
