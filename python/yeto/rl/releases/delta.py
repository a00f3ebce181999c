# SPDX-License-Identifier: Apache-2.0
"""The delta between two files of equal size: for each block, a 4-byte length and the output of the
codec in src/yeto/rl/delta. It is lossless for any bytes, and small where bf16 values change little.
Each thread holds one block at a time."""

import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import BinaryIO

import numpy as np
from numpy.typing import NDArray

from yeto import _core
from yeto.errors import YetoError
from yeto.rl.releases.digests import THREADS

BLOCK_VALUES = 1 << 18
_BLOCK_BYTES = 2 * BLOCK_VALUES


def write_delta(old: Path, new: Path, target: Path) -> None:
    with open(old, "rb") as before, open(new, "rb") as after, open(target, "wb") as out:

        def encode(at: int) -> bytes:
            return _core.encode_delta(_read_block(before, at), _read_block(after, at))

        with ThreadPoolExecutor(THREADS) as pool:
            for code in pool.map(encode, range(0, new.stat().st_size, _BLOCK_BYTES)):
                out.write(len(code).to_bytes(4, "little") + code)


def apply_deltas(old: Path, deltas: Sequence[Path], target: Path) -> None:
    """Applies a chain of deltas in one pass. Raises YetoError (E_DAMAGED) if one does not fit. The
    caller must verify the result."""
    size = old.stat().st_size
    starts = range(0, size, _BLOCK_BYTES)
    with ExitStack() as stack, open(old, "rb") as before, open(target, "wb") as out:
        files = [stack.enter_context(open(path, "rb")) for path in deltas]
        places = [[_skip_code(file) for _ in starts] for file in files]

        def apply(block: int) -> None:
            at, values = starts[block], _read_block(before, starts[block])
            for file, codes in zip(files, places, strict=True):
                if not _core.apply_delta(os.pread(file.fileno(), *codes[block]), values):
                    raise YetoError("E_DAMAGED", "a delta does not fit its parent")
            rest = values.view(np.uint8)[: size - at].data
            while rest:
                written = os.pwrite(out.fileno(), rest, at)
                at, rest = at + written, rest[written:]

        with ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(apply, range(len(starts))))


def _read_block(file: BinaryIO, at: int) -> NDArray[np.uint16]:
    """A last, odd byte of the file is followed by a zero."""
    buffer = np.empty(_BLOCK_BYTES, np.uint8)
    size = os.preadv(file.fileno(), [buffer.data], at)
    buffer[size : size + 1] = 0
    return buffer[: size + size % 2].view(np.uint16)


def _skip_code(file: BinaryIO) -> tuple[int, int]:
    """The length and offset of the next block's code."""
    length = min(int.from_bytes(file.read(4), "little"), 4 * _BLOCK_BYTES)
    return length, file.seek(length, os.SEEK_CUR) - length
