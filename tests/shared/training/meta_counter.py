# SPDX-License-Identifier: Apache-2.0
"""Counts the operations and bytes of PyTorch code. On the meta device, real shapes cost nothing."""

import weakref
from collections import Counter
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves


class Counted(TorchDispatchMode):
    """`with Counted() as counted:` counts what runs inside, backward passes included.

    `calls` maps an operator's name, such as "mm", to how often it ran; views are left out.
    `allocated` is the sum of all new storages in bytes, `live` what still exists of them, and
    `peak` the most that existed at once. Tensors made before, and what a kernel allocates
    internally, are not counted.
    """

    def __init__(self) -> None:
        super().__init__()
        self.calls: Counter[str] = Counter()
        self.allocated = self.live = self.peak = 0

    @property
    def operations(self) -> int:
        return sum(self.calls.values())

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if not func.is_view:
            self.calls[func.overloadpacket.__name__] += 1
        given = _storages((args, kwargs))
        for key, storage in _storages(result).items():
            if key not in given:
                self.allocated += storage.nbytes()
                self.live += storage.nbytes()
                weakref.finalize(storage, self._free, storage.nbytes())
        self.peak = max(self.peak, self.live)
        return result

    def _free(self, size: int) -> None:
        self.live -= size


def _storages(tree: Any) -> dict[int, torch.UntypedStorage]:
    found = [leaf.untyped_storage() for leaf in tree_leaves(tree) if isinstance(leaf, torch.Tensor)]
    return {id(storage): storage for storage in found}
