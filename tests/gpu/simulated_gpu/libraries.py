# SPDX-License-Identifier: Apache-2.0
"""Kernels outside PyTorch are counted and do nothing. The real Python code of Liger,
flash-linear-attention and bitsandbytes runs, and so allocates its real buffers."""

import sys
from functools import partial
from types import SimpleNamespace
from unittest.mock import MagicMock

import triton
from shared.host_device import aten, nothing, tensors_in
from triton.backends.compiler import GPUTarget

from simulated_gpu import stream_order
from simulated_gpu.counters import count_call, gpu
from yeto.self_test._costs import operator_cost, triton_cost

real_run = triton.JITFunction.run


def _count(name, cost, tensors):
    """Of the tensors that such a kernel writes, only the new ones are known."""
    gpu.check(aten.copy_.default, tensors)
    count_call(name, cost, tensors, list(filter(stream_order.is_unused, tensors)))


def _launch(kernel, *args, grid, warmup, **kwargs):
    arguments = dict(zip(kernel.arg_names, args, strict=False), **kwargs)
    cost = triton_cost(kernel, arguments)
    _count(f"triton.{kernel.__name__}", cost, tensors_in(arguments.values()))


def launcher(kernel, grid):
    """Leaves out heuristics and autotuning."""
    while not isinstance(kernel, triton.JITFunction):
        kernel = kernel.fn
    return partial(kernel.run, grid=grid, warmup=False)


class _NativeLibrary:
    compiled_with_cuda = True

    def __getattr__(self, name):
        def call(*args):
            """It gets addresses, whose tensors are variables of the caller."""
            variables = sys._getframe(1).f_locals
            known = {one.data_ptr(): one for one in tensors_in(variables.values())}
            written = tensors_in([variables.get("out")])
            for one in written:
                del known[one.data_ptr()]
            addresses = (getattr(one, "value", one) for one in args)
            read = [known[one] for one in addresses if one in known]
            _count(f"bitsandbytes.{name}", operator_cost(name, read, {}, written), read + written)

        call.__name__ = name
        return call


def install():
    kind = gpu.kind
    properties = {"multiprocessor_count": kind.processors, "max_shared_mem": kind.shared_bytes}
    target = GPUTarget("cuda", 10 * kind.capability[0] + kind.capability[1], 32)
    driver = SimpleNamespace(
        get_current_target=lambda: target,
        get_current_stream=lambda *_: 0,
        get_current_device=lambda: 0,
        get_benchmarker=nothing,
        utils=SimpleNamespace(get_device_properties=lambda _: properties),
    )
    triton.runtime.driver.set_active(driver)
    triton.runtime.jit.KernelInterface.__getitem__ = launcher
    triton.JITFunction.run = _launch
    sys.modules["bitsandbytes.cextension"] = MagicMock(
        lib=_NativeLibrary(),
        ErrorHandlerMockBNBNativeLibrary=_NativeLibrary,
        HIP_ENVIRONMENT=False,
        ROCM_WARP_SIZE_64=False,
    )
