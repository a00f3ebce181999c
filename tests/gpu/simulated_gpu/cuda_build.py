# SPDX-License-Identifier: Apache-2.0
"""Takes the real kernels out of a CUDA build of PyTorch, such as PyPI's, so that its operators
dispatch as in the CPU build."""

import ctypes
from pathlib import Path

import numpy as np
import torch


def _possible_handles(library: str) -> list[int]:
    """A library's `__dso_handle` is not exported, but it is a word that holds its own address."""
    found: list[int] = []
    for line in Path("/proc/self/maps").read_text().splitlines():
        span, permissions, *_ = line.split()
        if line.endswith(f"/{library}") and "x" not in permissions and "r" in permissions:
            start, end = (int(address, 16) for address in span.split("-"))
            if end - start < 1 << 26:  # The larger mappings hold the GPU's code.
                words = np.frombuffer(ctypes.string_at(start, end - start), np.uint64)
                found += words[words == np.arange(start, end, 8, np.uint64)].tolist()
    return found


def remove_kernels() -> None:
    """Static objects hold the registrations, so this runs their destructors, as dlclose would."""
    for handle in _possible_handles("libtorch_cuda.so"):
        ctypes.CDLL(None)["__cxa_finalize"](ctypes.c_void_p(handle))
    assert not torch._C._dispatch_has_kernel_for_dispatch_key("aten::mm", "CUDA")
