# SPDX-License-Identifier: Apache-2.0
"""NVIDIA GPUs."""

import os
from contextlib import ContextDecorator
from functools import cache
from importlib import metadata

import torch
from packaging.version import Version

from yeto.backends.torch.device import Device
from yeto.errors import first_line
from yeto.learner.log import log
from yeto.learner.process.crash import is_out_of_memory


class Cuda(Device):
    name = "cuda"
    collectives = "nccl"
    probe_command = "nvidia-smi"

    def build(self) -> str:
        return f"{super().build()} for CUDA {torch.version.cuda}"

    def default_dtype(self) -> torch.dtype:
        native = self.module.is_bf16_supported(including_emulation=False)
        return torch.bfloat16 if native else torch.float16


class OutOfMemoryErrors(ContextDecorator):
    """Inside, every library's way of saying "out of memory" raises `torch.OutOfMemoryError`."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error and not isinstance(error, torch.OutOfMemoryError) and is_out_of_memory(error):
            raise torch.OutOfMemoryError(str(error)) from error


def use_expandable_segments() -> None:
    """Passes differ in size and nearly fill the memory, which would fragment fixed segments."""
    if os.environ.keys() & {"PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF"}:
        return
    configure = torch._C._accelerator_setAllocatorSettings
    configure("expandable_segments:True")
    try:
        torch.empty(1 << 26, dtype=torch.uint8, device="cuda")  # This needs a new segment.
    except RuntimeError as error:  # Some virtual GPUs cannot map memory.
        configure("expandable_segments:False")
        log.info(f"expandable memory segments are not used: {first_line(error)}")


@cache
def linear_attention_problem(device: torch.device) -> str | None:
    """Why flash-linear-attention must not even be tried on this device."""
    if device.type != "cuda":
        return None
    major, _ = torch.cuda.get_device_capability(device)
    if major < 8:
        return "Triton compiles it very slowly for this GPU, and without tensor cores"
    if major >= 10 and _has_old_triton():  # No fallback can follow an illegal memory access.
        return (
            "on Blackwell GPUs it needs Triton 3.7.1, which comes with PyTorch 2.13 and needs "
            "NVIDIA driver 580 or newer"
        )
    return None


def _has_old_triton() -> bool:
    try:
        return Version(metadata.version("triton")) < Version("3.7.1")
    except metadata.PackageNotFoundError:
        return False
