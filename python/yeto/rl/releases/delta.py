# SPDX-License-Identifier: Apache-2.0
"""The delta between two files of equal size: for each block, a 4-byte length and the output of the
codec in src/yeto/rl/delta. It is lossless for any bytes, and small where bf16 values change little.
Only one block is in memory at a time."""

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import numpy as np

from yeto import _core
from yeto.errors import YetoError

BLOCK_VALUES = 1 << 18


class _Block:
    """A buffer of 16-bit values. A last, odd byte of a file is followed by a zero."""

    def __init__(self, stack: ExitStack, path: Path) -> None:
        self._file = stack.enter_context(open(path, "rb"))
        self._buffer = np.empty(2 * BLOCK_VALUES, np.uint8)

    def read(self) -> bool:
        size = self._file.readinto(self._buffer.data)
        self._buffer[size : size + 1] = 0
        self.bytes = self._buffer[:size]
        self.values = self._buffer[: size + size % 2].view(np.uint16)
        return size > 0


def write_delta(old: Path, new: Path, target: Path) -> None:
    with ExitStack() as stack, open(target, "wb") as out:
        before, after = _Block(stack, old), _Block(stack, new)
        while before.read() and after.read():
            code = _core.encode_delta(before.values, after.values)
            out.write(len(code).to_bytes(4, "little") + code)


def apply_deltas(old: Path, deltas: Sequence[Path], target: Path) -> None:
    """Applies a chain of deltas in one pass. Raises YetoError (E_DAMAGED) if one does not fit. The
    caller must verify the result."""
    with ExitStack() as stack, open(target, "wb") as out:
        block = _Block(stack, old)
        files = [stack.enter_context(open(path, "rb")) for path in deltas]
        while block.read():
            for file in files:
                length = min(int.from_bytes(file.read(4), "little"), 8 * BLOCK_VALUES)
                if not _core.apply_delta(file.read(length), block.values):
                    raise YetoError("E_DAMAGED", "a delta does not fit its parent")
            out.write(block.bytes.data)
