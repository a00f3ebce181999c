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

    def group_device(self) -> torch.device | None:
        """From PyTorch 2.15 on, NCCL would take the GPU that has the rank's number. Earlier ones
        follow the tensors, and with a `device_id` would split NCCL even for a gloo subgroup."""
        if Version(torch.__version__).release < (2, 15):
            return None
        return torch.device(self.name, self.module.current_device())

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
def linear_attention_problem(device: torch.device, for_mamba: bool = False) -> str | None:
    """Why flash-linear-attention must not even be tried on this device. Its Mamba-2 scan has one
    more condition than the gated delta rule, the convolution and the gated norm."""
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
    # That Triton miscompiles the gated `chunk_bwd_dqkwg`, so the library refuses to run it. Its
    # substitute in TileLang does not take the scan's float32 states.
    if major == 9 and for_mamba and _has_old_triton():
        return (
            "on Hopper GPUs its Mamba-2 scan needs Triton 3.7.1, so install PyTorch 2.13 or newer "
            "(for an NVIDIA driver before 580, the build for CUDA 12.6)"
        )
    return None


def _has_old_triton() -> bool:
    try:
        return Version(metadata.version("triton")) < Version("3.7.1")
    except metadata.PackageNotFoundError:
        return False
