# SPDX-License-Identifier: Apache-2.0
"""The host's processor."""

import ctypes

import torch

from yeto.backends.torch.device import Device

# Parameters of glibc's mallopt.
_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3


class Cpu(Device):
    name = "cpu"
    collectives = "gloo"
    probe_command = "lscpu"
    is_host = True
    loss_chunk_bytes = 64 << 20

    def default_dtype(self) -> torch.dtype:
        return torch.float32

    def rng_state(self) -> dict[str, torch.Tensor]:
        return {"torch": torch.get_rng_state()}

    def properties(self, device: torch.device) -> None:
        return None

    def peak_memory(self) -> None:
        return None

    def reset_peak_memory(self) -> None:
        pass

    def empty_cache(self) -> None:
        pass

    def cache_allocations(self) -> None:
        # By default glibc returns freed activations to the kernel, and the page faults of getting
        # them back take a tenth of a step.
        if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
            mallopt(_MMAP_THRESHOLD, 2 * self.loss_chunk_bytes)
            mallopt(_TRIM_THRESHOLD, 512 << 20)
