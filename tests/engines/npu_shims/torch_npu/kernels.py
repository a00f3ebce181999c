# SPDX-License-Identifier: Apache-2.0
"""The device's operators. Each runs the CPU's kernel."""

from functools import partial

import torch
from shared.host_device import aten, on_host, tensors_in

from torch_npu import npu

used = set()  # The names of the operators that have run.
faults = {}  # From an operator's name to a function that changes its output in place.

# PyTorch's generic versions of these would fail on an unknown device, or call themselves.
_NOT_GENERIC = "convolution convolution_backward native_group_norm".split()
_AUTOCAST_HALF = "mm bmm addmm baddbmm matmul linear conv1d conv2d conv3d".split()
_AUTOCAST_HALF += ["scaled_dot_product_attention"]
_AUTOCAST_FLOAT = "cross_entropy_loss mse_loss layer_norm group_norm rsqrt".split()


def run(operator, *args, **kwargs):
    used.add(operator._opname)
    values = (*args, *kwargs.values())
    if any(isinstance(value, torch.Generator) for value in values):
        raise RuntimeError(f"{operator} got a CPU generator for a tensor on the NPU")
    npu.memory.check(operator, tensors_in(values))
    return npu.memory.compute(partial(_kernel, operator), args, kwargs)


def _kernel(operator, *args, **kwargs):
    name = operator._opname
    if name == "histc":  # The CPU counts no integers.
        args = (args[0].float(), *args[1:])
    if torch.Tag.nondeterministic_seeded in operator.tags:
        with torch.random.fork_rng(devices=[]):
            torch.set_rng_state(npu.generator.get_state())
            result = operator(*args, **kwargs)
            npu.generator.set_state(torch.get_rng_state())
    else:
        result = operator(*args, **kwargs)
    for tensor in tensors_in([result]):
        if tensor.dtype in (torch.float64, torch.complex128):
            raise TypeError("the NPU has no float64")
        if name in faults:
            faults[name](tensor)
    return result


def _copy(source, target, non_blocking=False):
    into, values = (on_host(one) if one.device.type == "npu" else one for one in (target, source))
    into.copy_(values.conj() if values.is_conj() != source.is_conj() else values)
    return target


def _may_set_data(*tensors):
    """Like torch_npu, allows `tensor.data = other` between the host and the device."""
    return all(one.device.type in ("cpu", "npu") for one in tensors)


def _autocast(operator, half, *args, **kwargs):
    dtype = torch.get_autocast_dtype("npu") if half else torch.float32

    def cast(value):
        return value.to(dtype) if torch.is_tensor(value) and value.is_floating_point() else value

    with torch.autocast("npu", enabled=False):
        return operator(*map(cast, args), **kwargs)


def _empty(*args, pin_memory=False, original=torch.empty, **kwargs):
    """A device that is written in Python cannot have an allocator of pinned memory."""
    return original(*args, **kwargs)


def register():
    every, own = npu.memory.register("PrivateUse1", run, _NOT_GENERIC)
    own.impl("_copy_from", _copy, "PrivateUse1")
    own.impl("_copy_from", torch.library.fallthrough_kernel, "Conjugate")  # DLPack drops that bit.
    for key in ("PrivateUse1", "AutogradPrivateUse1"):
        own.impl("_has_compatible_shallow_copy_type", _may_set_data, key)
    every.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for name in _AUTOCAST_HALF + _AUTOCAST_FLOAT:
        kernel = partial(_autocast, getattr(aten, name).default, name in _AUTOCAST_HALF)
        own.impl(name, kernel, "AutocastPrivateUse1")
    torch.empty = _empty
