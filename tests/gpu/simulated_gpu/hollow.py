# SPDX-License-Identifier: Apache-2.0
"""Large tensors without values. Their pages are never touched, so they take no memory and read as
zeros. Small tensors keep their values, because lengths and indices steer the program."""

import mmap
from functools import partial

import torch
from shared.host_device import CPU, each, find_operator, tensors_in

from simulated_gpu import timeline

_FLOATS_MAX, _INTEGERS_MAX, _ON_HOST_MAX = 1 << 15, 1 << 20, 1 << 20
_MAP_FLAGS = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | 0x4000  # MAP_NORESERVE
_MAPPED_BYTES_MIN = 1 << 16
META = torch.device("meta")
_library = torch.library.Library("aten", "IMPL")
_shapes = {}
enabled = False


def is_hollow(tensor):
    if not enabled or (count := tensor.numel()) <= _FLOATS_MAX:
        return False
    return count > _INTEGERS_MAX or tensor.is_floating_point() or tensor.is_complex()


def zeros_like(meta):
    """A CPU tensor with the sizes and strides of a meta tensor."""
    size = torch._C.StorageBase.nbytes(meta.untyped_storage())
    if size == 0:
        return torch.empty_strided(meta.shape, meta.stride(), dtype=meta.dtype, device=CPU)
    memory = bytearray(size) if size < _MAPPED_BYTES_MIN else mmap.mmap(-1, size, _MAP_FLAGS)
    return torch.frombuffer(memory, dtype=meta.dtype).as_strided(meta.shape, meta.stride())


def _signature(value):
    if isinstance(value, torch.Tensor):
        return value.shape, value.stride(), value.dtype
    return tuple(map(_signature, value)) if type(value) in (list, tuple) else (type(value), value)


def _as_meta(value):
    if isinstance(value, torch.Tensor):
        return torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device=META)
    return META if isinstance(value, torch.device) else value


def meta_result(operator, args, kwargs):
    """What the operator returns, as meta tensors."""
    key = operator, _signature(args), _signature(tuple(kwargs.items()))
    if key not in _shapes:
        _shapes[key] = operator(*each(_as_meta, args), **each(_as_meta, kwargs))
    return _shapes[key]


def _on_host(operator, kernel, keys, *args, **kwargs):
    tensors = tensors_in(args)
    large = sum(one.numel() for one in tensors) > 2 * _ON_HOST_MAX
    if not (large and tensors[0].is_floating_point()):
        return kernel.call_boxed(keys, *args, **kwargs)
    if operator._schema.is_mutable:
        return args[0]
    return zeros_like(meta_result(operator, args, kwargs))


def _copy_on_host(kernel, keys, target, source, non_blocking=False):
    if not isinstance(source, torch.Tensor):  # PyTorch unwraps the scalars of mixed arithmetic.
        return target.fill_(source)
    if is_hollow(target):
        timeline.host().work(target.nbytes / timeline.HOST_COPY_BYTES_PER_S)
    return target if target.numel() > _ON_HOST_MAX else kernel.call_boxed(keys, target, source)


def install():
    """On the host, too, weights are copied, cast and joined without being touched."""
    global enabled
    enabled = True
    for name in ("copy_", "cat", "_stack", "zero_"):
        operator = find_operator(name)
        skipping = _copy_on_host if name == "copy_" else partial(_on_host, operator)
        kernel = partial(skipping, torch.library.get_kernel(operator, "CPU"))
        _library.impl(name, kernel, "CPU", with_keyset=True)
