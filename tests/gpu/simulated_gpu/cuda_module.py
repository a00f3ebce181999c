# SPDX-License-Identifier: Apache-2.0
"""Makes PyTorch believe in eight GPUs. This depends on the layout of its C++ objects."""

import ctypes
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import torch
from shared.host_device import nothing

from simulated_gpu import timeline
from simulated_gpu.counters import count_sync, gpu

CONTEXT_BYTES = 1_300_000_000  # An assumption of what CUDA and NCCL take outside of tensors.
_CUDA, _PRIVATE_USE = 1, 20  # Values of c10::DeviceType.
_VTABLE_HEADER, _VTABLE_SIZE = 2, 90
_kept = []  # C++ points to these.
selected = 0  # By `set_device`. Tensors always claim to be on the first GPU.


class _Guard(torch._C._acc.DeviceGuard):
    def type_(self):
        return torch._C._autograd.DeviceType.CUDA


class _Scope(nullcontext):
    pass


def _library(name):
    return ctypes.CDLL(str(Path(torch.__file__).parent / "lib" / name))


def _install_guard():
    """Python can register a device guard only for a private device, so it is moved from there."""
    _kept.append(_Guard())
    torch._C._acc.register_python_privateuseone_device_guard(_kept[-1])
    symbol = "_ZN3c104impl26device_guard_impl_registryE"
    guards = (ctypes.c_void_p * (_PRIVATE_USE + 1)).in_dll(_library("libc10.so"), symbol)
    guards[_CUDA], guards[_PRIVATE_USE] = guards[_PRIVATE_USE], None


def _defer_recomputation_errors():
    """PyTorch unwinds from a failed unpack hook with the Python exception still set. A destructor
    then calls `_Guard`, which aborts the process. So the hook returns no tensor, which is an error
    of C++, and its own error is raised once the backward pass has ended."""
    push = torch._C._autograd._push_saved_tensors_default_hooks
    run_backward, errors = torch.autograd._engine_run_backward, []

    def deferring(unpack, saved):
        try:
            return unpack(saved)
        except torch.OutOfMemoryError as error:
            errors.append(error)
            return None

    def backward(*args, **kwargs):
        try:
            return run_backward(*args, **kwargs)
        finally:
            if errors:
                raise errors.pop() from None

    torch.autograd._engine_run_backward = backward
    torch._C._autograd._push_saved_tensors_default_hooks = lambda pack, unpack: push(
        pack, partial(deferring, unpack)
    )


def _install_hooks():
    """Gives at::CUDAHooksInterface a vtable in which the five methods after the destructors, from
    isBuilt to deviceCount, return 1."""
    hooks = _library("libtorch_cpu.so")._ZN2at6detail12getCUDAHooksEv
    hooks.restype = ctypes.c_void_p
    pointer, header = ctypes.c_void_p.from_address(hooks()), 8 * _VTABLE_HEADER
    kind = ctypes.c_void_p * _VTABLE_SIZE
    # The base class's table: in a CUDA build, the object's own methods would call the driver.
    table = kind(*kind.in_dll(_library("libtorch_cpu.so"), "_ZTVN2at18CUDAHooksInterfaceE"))
    one = ctypes.CFUNCTYPE(ctypes.c_int)(lambda: 1)
    for method in range(2, 7):
        table[_VTABLE_HEADER + method] = ctypes.cast(one, ctypes.c_void_p)
    pointer.value = ctypes.addressof(table) + header
    _kept.extend([table, one])


def _returning(value):
    return lambda *_args, **_kwargs: value


def properties(*_args, **_kwargs):
    kind = gpu.kind
    return SimpleNamespace(
        name=kind.driver_name,
        major=kind.capability[0],
        minor=kind.capability[1],
        total_memory=gpu.total + CONTEXT_BYTES,
        multi_processor_count=kind.processors,
        shared_memory_per_block_optin=kind.shared_bytes,
        clock_rate=kind.megahertz * 1000,
        memory_bus_width=4000,  # Only the product of these two is the real GPU's.
        memory_clock_rate=round(kind.bandwidth_gb_s * 1000),
    )


def _is_bf16_supported(including_emulation=True):
    return including_emulation or gpu.kind.capability >= (8, 0)


def _select(device):
    global selected
    selected = torch.cuda._get_device_index(device, optional=True)


def install():
    # The first backward pass starts a thread for each device, and after that nothing can fork.
    torch.ones(1, requires_grad=True).backward()
    _install_guard()
    _defer_recomputation_errors()
    _install_hooks()
    torch.autograd.set_multithreading_enabled(False)
    generator = torch.Generator()
    idle = "_lazy_init init empty_cache ipc_collect manual_seed manual_seed_all"
    constants = dict(
        is_available=True,
        is_initialized=True,
        is_current_stream_capturing=False,
        device_count=8,
        default_stream=timeline.default_stream,
        get_device_capability=gpu.kind.capability,
        get_device_name=gpu.kind.driver_name,
        get_rng_state=generator.get_state(),
    )
    vars(torch.cuda).update(
        {name: _returning(value) for name, value in constants.items()},
        **dict.fromkeys([*idle.split(), "set_rng_state"], nothing),
        **dict.fromkeys(["memory_allocated", "memory_reserved"], lambda *_: gpu.used),
        **dict.fromkeys(["max_memory_allocated", "max_memory_reserved"], lambda *_: gpu.peak),
        set_device=_select,
        current_device=lambda: selected,
        reset_peak_memory_stats=lambda *_: setattr(gpu, "peak", gpu.used),
        mem_get_info=lambda *_: (gpu.total - gpu.used, gpu.total + CONTEXT_BYTES),
        get_device_properties=properties,
        is_bf16_supported=_is_bf16_supported,
        synchronize=lambda *_, **__: count_sync(whole_device=True),
        default_generators=(generator,) * 8,
        Stream=timeline.Stream,
        Event=timeline.Event,
        current_stream=timeline.current_stream,
        stream=lambda stream: stream or nullcontext(),
        device=_Scope,
        device_of=_Scope,
    )
    torch.cuda.random.get_rng_state = torch.cuda.get_rng_state
    torch.cuda.nvtx.range_push = torch.cuda.nvtx.range_pop = torch._C._host_emptyCache = nothing
    torch._C._cuda_getCurrentRawStream = _returning(0)
    torch.version.cuda = "13.0"
    torch.Tensor.record_stream = nothing
