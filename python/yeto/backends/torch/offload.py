# SPDX-License-Identifier: Apache-2.0
"""Moves a trainer's tensors to host memory while an engine uses the device.

Storages are emptied and filled again in place, so views, tied weights, optimizers and FSDP keep
their references. An offloaded tensor must not be used: whatever reads or writes one calls `restore`
first.
"""

import gc
from collections.abc import Iterable, Iterator
from types import FrameType, FunctionType, MethodType, ModuleType
from weakref import WeakKeyDictionary

import torch

from yeto.backends.torch.devices import kind_of
from yeto.errors import YetoError, first_line

# Through these the search would reach the whole process, and so the tensors of a user's agent.
_NOT_FOLLOWED = (type, ModuleType, FunctionType, MethodType, FrameType)

# The buffers are kept for the next time, because new pages cost more than the copy.
_buffers: WeakKeyDictionary[torch.UntypedStorage, torch.UntypedStorage] = WeakKeyDictionary()
_offloaded: list[tuple[torch.UntypedStorage, int]] = []  # With their sizes.


def offload(device: torch.device, *owners: object) -> None:
    """Frees the memory of all tensors on `device` that `owners` refer to, directly or through
    attributes and containers, and of their gradients. It does nothing on a CPU."""
    kind = kind_of(device)
    if kind.is_host:
        return
    kind.module.synchronize()  # FSDP has streams of its own.
    for storage in _storages(device, owners):
        if (size := storage.nbytes()) and storage.resizable():
            if storage not in _buffers or _buffers[storage].nbytes() != size:
                _buffers[storage] = torch.UntypedStorage(size)
            _buffers[storage].copy_(storage)
            storage.resize_(0)
            _offloaded.append((storage, size))
    gc.collect()
    kind.empty_cache()


def discard(tensors: Iterable[torch.Tensor]) -> None:
    """Frees device buffers whose values are not needed again. `restore` leaves them unset."""
    for tensor in tensors:
        storage = tensor.untyped_storage()
        if not kind_of(tensor.device).is_host and storage.nbytes() and storage.resizable():
            _offloaded.append((storage, storage.nbytes()))
            storage.resize_(0)


def restore() -> None:
    """Brings back all that this process has offloaded. Raises YetoError if it does not fit."""
    while _offloaded:
        storage, size = _offloaded[-1]
        try:
            storage.resize_(size)
        except torch.OutOfMemoryError as error:
            what = "out of memory while the trainer returns to the GPU"
            hint = "check with nvidia-smi that no other program uses this GPU"
            raise YetoError("E_NODE_UNFIT", what, first_line(error), hint) from error
        if storage in _buffers:
            storage.copy_(_buffers[storage])
        _offloaded.pop()


def _storages(device: torch.device, owners: Iterable[object]) -> Iterator[torch.UntypedStorage]:
    waiting, seen = list(owners), dict[int, object]()
    while waiting:
        one = waiting.pop()
        if id(one) in seen or issubclass(type(one), _NOT_FOLLOWED):
            continue
        seen[id(one)] = one
        waiting += gc.get_referents(one)
        if issubclass(type(one), torch.Tensor):
            tensor: torch.Tensor = one
            waiting.append(tensor.grad if tensor.is_leaf else None)
            # A wrapper such as DTensor has no memory. Its local tensor is one of its attributes.
            if tensor.device.type == device.type and not hasattr(tensor, "__tensor_flatten__"):
                yield tensor.untyped_storage()
