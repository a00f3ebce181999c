# SPDX-License-Identifier: Apache-2.0
"""NVIDIA GPUs."""

from functools import cache
from importlib import metadata

import torch
from packaging.version import Version

from yeto.backends.torch.device import Device


class Cuda(Device):
    name = "cuda"
    collectives = "nccl"
    probe_command = "nvidia-smi"

    def build(self) -> str:
        return f"{super().build()} for CUDA {torch.version.cuda}"

    def default_dtype(self) -> torch.dtype:
        native = self.module.is_bf16_supported(including_emulation=False)
        return torch.bfloat16 if native else torch.float16


@cache
def _linear_attention_problem(device: torch.device) -> str | None:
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
