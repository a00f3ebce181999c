# SPDX-License-Identifier: Apache-2.0
"""The host's processor."""

import torch

from yeto.backends.torch.device import Device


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
