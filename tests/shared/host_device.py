# SPDX-License-Identifier: Apache-2.0
"""A PyTorch device whose memory is the host's, for the NPU stand-in and the simulated GPU.

DLPack relabels a tensor's memory as that of another device. So an operator can run the CPU's kernel
on a device tensor, and its results become device tensors without a copy.
"""

import ctypes
import weakref
from functools import partial

import torch

aten = torch.ops.aten
CPU = torch.device("cpu")
_DLPACK_CPU = 1
_capsule_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)
_CPU_KERNEL = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
# These change only sizes and strides.
_VIEWS = """as_strided view _reshape_alias unfold view_as_real view_as_complex
    set_.source_Storage_storage_offset set_.source_Storage set_.source_Tensor""".split()
_TAKE_HOST_INDICES = {"index", "index_put_", "_index_put_impl_"}
_POISONED_BYTES_MAX = 1 << 16
_Storage = torch._C.StorageBase


def nothing(*_args, **_kwargs):
    pass


class Event:
    __init__ = record = wait = synchronize = nothing

    def query(self):
        return True


class Stream(Event):
    """Kernels have finished when they return, so nothing ever waits."""

    wait_stream = wait_event = __enter__ = __exit__ = nothing
    cuda_stream = stream_id = device_index = 0
    device_type = 20  # PrivateUse1

    def record_event(self, event=None):
        return event or Event()


def each(function, value):
    """`value` with `function` applied to what its lists, tuples and dicts hold."""
    if type(value) in (list, tuple):
        return type(value)([each(function, one) for one in value])
    if type(value) is dict:
        return {key: each(function, one) for key, one in value.items()}
    return function(value)


def tensors_in(values):
    found = []
    for one in values:
        if isinstance(one, torch.Tensor):
            found.append(one)
        elif type(one) in (list, tuple):
            found += tensors_in(one)
    return found


def find_operator(name):
    packet, _, overload = name.partition(".")
    return getattr(getattr(aten, packet), overload or "default")


def _relabel(tensor, device_type):
    capsule = torch._C._to_dlpack(tensor)
    # A DLTensor begins with the data pointer, the device type and the device index.
    place = (ctypes.c_int32 * 2).from_address(_capsule_pointer(capsule, b"dltensor") + 8)
    place[:] = device_type, 0
    return torch._C._from_dlpack(capsule)


def on_host(tensor):
    """A CPU tensor with the same memory."""
    if tensor.is_cpu:
        return tensor
    if tensor.numel() == 0:  # An output that the kernel will resize.
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=CPU)
    return _relabel(tensor, _DLPACK_CPU)


class HostDevice:
    """`used`, `peak` and `total` are bytes of tensors. Tests may lower `total`."""

    def __init__(self, name, dlpack_type, total):
        self.name, self._dlpack_type = name, dlpack_type
        self.used, self.peak, self.total = 0, 0, total
        self._sizes = {}  # By address. It is 0 while a storage is emptied.

    def adopt(self, tensor):
        """A device tensor that takes over the memory of a new CPU tensor."""
        storage = tensor.untyped_storage()
        address, size = storage.data_ptr(), _Storage.nbytes(storage)
        if size and address not in self._sizes:
            self._set_size(address, size)
            weakref.finalize(storage, self._free, address).atexit = False
        return _relabel(tensor, self._dlpack_type)

    def check(self, operator, tensors):
        """Raises where a real device raises or crashes."""
        for one in tensors:
            if not one.is_cpu:
                if self._sizes.get(one.data_ptr() - one.storage_offset() * one.itemsize) == 0:
                    raise RuntimeError(f"{operator} got a tensor whose memory has been released")
            elif one.dim() and (operator._opname not in _TAKE_HOST_INDICES or one is tensors[0]):
                where = f"{self.name}:0, but one is on the CPU"
                raise RuntimeError(f"{operator} expected all tensors on {where}")

    def compute(self, kernel, args, kwargs):
        """Calls a function of CPU tensors with device tensors."""
        given = {}  # The device tensors, by the id of their host views.

        def to_host(value):
            if isinstance(value, torch.device):
                return CPU
            if not isinstance(value, torch.Tensor) or value.is_cpu:
                return value
            view = on_host(value)
            given[id(view)] = value, view
            return view

        def to_device(value):
            if not isinstance(value, torch.Tensor):
                return value
            if id(value) not in given:
                return self.adopt(value)
            if (tensor := given[id(value)][0]).shape != value.shape:
                tensor.data = self.adopt(value)
            return tensor

        result = each(to_device, kernel(*each(to_host, args), **each(to_host, kwargs)))
        given.clear()
        return result

    def register(self, key, run, not_generic):
        """Sends the operators of a dispatch key to `run`. PyTorch's generic versions come first,
        except for `not_generic`. Returns the libraries of all operators and of aten's."""
        every, own = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
        self._libraries = every, own  # A registration ends with its library.
        every.fallback(run, key)
        for name in _VIEWS:
            own.impl(name, partial(find_operator(name).redispatch, _CPU_KERNEL), key)
        for name in not_generic:
            own.impl(name, partial(run, find_operator(name)), key)
        own.impl("resize_", self._resize, key)
        storage = torch.UntypedStorage
        storage.resize_ = lambda one, size: self._resize_storage(one, size)
        storage.size = storage.nbytes = lambda one: self._storage_size(one)
        storage.resizable = lambda one: one.device.type == self.name or _Storage.resizable(one)
        return every, own

    def _set_size(self, address, size):
        used = self.used + size - self._sizes.get(address, 0)
        if size and used > self.total:
            wanted = f"Tried to allocate {size / 1e9:.2f} GB beside {self.used / 1e9:.2f} GB"
            raise torch.OutOfMemoryError(f"{self.name.upper()} out of memory. {wanted}")
        self._sizes[address], self.used, self.peak = size, used, max(self.peak, used)

    def _free(self, address):
        self.used -= self._sizes.pop(address)

    def _resize(self, tensor, size, memory_format=None):
        if tensor.shape != torch.Size(size):
            resized = on_host(tensor).clone().resize_(size, memory_format=memory_format)
            tensor.data = self.adopt(resized)
        return tensor

    def _storage_size(self, storage):
        emptied = storage.device.type == self.name and self._sizes.get(storage.data_ptr()) == 0
        return 0 if emptied else _Storage.nbytes(storage)

    def _resize_storage(self, storage, size):
        """FSDP and offloading free tensors this way. Here they keep their address, and small ones
        become NaN."""
        if storage.device.type != self.name:
            return _Storage.resize_(storage, size)
        capacity = _Storage.nbytes(storage)
        assert size <= capacity
        if size == 0 and capacity <= _POISONED_BYTES_MAX:
            ctypes.memset(storage.data_ptr(), 0xFF, capacity)
        if capacity:
            self._set_size(storage.data_ptr(), size)
        return storage
