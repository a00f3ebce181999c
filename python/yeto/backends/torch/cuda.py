# SPDX-License-Identifier: Apache-2.0
"""NVIDIA GPUs."""

import torch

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
