# SPDX-License-Identifier: Apache-2.0
"""A device of type `cuda` in PyTorch without a GPU. See docs/internals/simulated_gpu.md.

`install` changes the whole process for good, so call it in a process of its own, before any library
that looks for a GPU is imported.
"""

import faulthandler
import os
import sys
import traceback
import warnings

import torch._dynamo  # noqa: F401  It must find no GPU when it is imported.
from gpu_kinds import GPU_KINDS

from simulated_gpu import (
    attention,
    cuda_build,
    cuda_module,
    hollow,
    libraries,
    nccl,
    operators,
    pinned,
    timeline,
)
from simulated_gpu.counters import counted, gpu
from yeto.self_test._costs import Rates

__all__ = ["counted", "gpu", "install", "resize", "run_and_exit"]


def install(total_bytes, ranks=8, values=False, kind="a100"):
    """This process becomes rank 0 of `ranks`. With `values`, large tensors are computed too."""
    resize(total_bytes)
    gpu.kind = GPU_KINDS[kind]
    gpu.rates = Rates.of(cuda_module.properties(), gpu.kind.tflops, gpu.kind.bandwidth_gb_s)
    timeline.install()
    pinned.install()
    cuda_build.remove_kernels()
    with warnings.catch_warnings(action="ignore"):  # These replace kernels of PyTorch.
        cuda_module.install()
        operators.install()
        attention.install()
        nccl.install(ranks)
        if not values:
            hollow.install()
    libraries.install()


def resize(total_bytes):
    gpu.total = int(total_bytes) - cuda_module.CONTEXT_BYTES


def run_and_exit(function, *arguments):
    """Ends the process without PyTorch's destructors, which would call the device's Python code."""
    faulthandler.enable()
    code = 0
    try:
        function(*arguments)
    except BaseException:
        traceback.print_exc()
        code = 1
    sys.stdout.flush()
    os._exit(code)
