# SPDX-License-Identifier: Apache-2.0
"""Host copies of a trainer's state, which another thread reads while training continues."""

import sys
from collections.abc import Mapping
from typing import Any


def library_of(tensor: Any) -> Any:
    """The array library that made a tensor."""
    return sys.modules[type(tensor).__module__.partition(".")[0]]


class Staging:
    """Works for NumPy arrays and any backend's tensors. A subclass may copy without waiting."""

    def __init__(self) -> None:
        self._groups: dict[str, dict[str, Any]] = {}

    def copy(self, group: str, tensors: Mapping[str, Any]) -> dict[str, Any]:
        """Contiguous copies of the current values, in the memory of this group's last copies.
        Call `wait` before reading them."""
        kept = {
            name: buffer
            for name, buffer in self._groups.pop(group, {}).items()
            if name in tensors
            and (buffer.shape, buffer.dtype) == (tensors[name].shape, tensors[name].dtype)
        }
        missing = {name: tensor for name, tensor in tensors.items() if name not in kept}
        self._groups[group] = kept | self._allocate(missing)
        self._fill(self._groups[group], tensors)
        return self._groups[group]

    def wait(self) -> None:
        """Returns when all copies are complete. Any thread may call it."""

    def _allocate(self, tensors: Mapping[str, Any]) -> dict[str, Any]:
        return {
            name: library_of(tensor).empty(tensor.shape, dtype=tensor.dtype)
            for name, tensor in tensors.items()
        }

    def _fill(self, buffers: Mapping[str, Any], tensors: Mapping[str, Any]) -> None:
        for name, tensor in tensors.items():
            buffers[name][...] = tensor
