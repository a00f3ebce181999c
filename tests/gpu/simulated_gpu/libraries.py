# SPDX-License-Identifier: Apache-2.0
"""Kernels outside PyTorch are counted and do nothing. The real Python code of Liger,
flash-linear-attention and bitsandbytes runs, and so allocates its real buffers."""

import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

import triton
from shared.host_device import aten, nothing, tensors_in

from simulated_gpu.counters import count_call, gpu
from simulated_gpu.cuda_module import PROCESSORS


def _launcher(kernel, _grid):
    while hasattr(kernel, "fn"):
        kernel = kernel.fn

    def launch(*args, **kwargs):
        tensors = tensors_in((*args, *kwargs.values()))
        gpu.check(aten.copy_.default, tensors)
        count_call(f"triton.{kernel.__name__}", tensors)

    return launch


class _NativeLibrary:
    compiled_with_cuda = True

    def __getattr__(self, name):
        return lambda *_: count_call(f"bitsandbytes.{name}", ())


def install():
    properties = {"multiprocessor_count": PROCESSORS, "max_shared_mem": 166912}
    driver = SimpleNamespace(
        get_current_target=lambda: SimpleNamespace(backend="cuda", arch=80, warp_size=32),
        get_current_device=lambda: 0,
        get_benchmarker=nothing,
        utils=SimpleNamespace(get_device_properties=lambda _: properties),
    )
    triton.runtime.driver.set_active(driver)
    triton.runtime.jit.KernelInterface.__getitem__ = _launcher
    sys.modules["bitsandbytes.cextension"] = MagicMock(
        lib=_NativeLibrary(),
        ErrorHandlerMockBNBNativeLibrary=_NativeLibrary,
        HIP_ENVIRONMENT=False,
        ROCM_WARP_SIZE_64=False,
    )
