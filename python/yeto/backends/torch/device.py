# SPDX-License-Identifier: Apache-2.0
"""What the PyTorch backend needs from a kind of device. devices.py lists the kinds."""

from typing import Any

import torch


class Device:
    """An accelerator whose `torch.<name>` module has the usual functions. A subclass sets the
    attributes and overrides whatever its module does differently."""

    name: str  # the value of --device, and torch's device type
    collectives: str  # the torch.distributed backend
    probe_command: str  # lists this machine's devices
    noun = "GPU"  # what messages call one device
    widest_float = torch.float64  # for sums that must not round
    has_fused_sgd = True
    is_host = False  # its memory is the host's, where running out cannot be caught
    loss_chunk_bytes = 256 << 20  # the default of --loss-chunk

    @property
    def module(self) -> Any:
        """`torch.<name>`, which also has the streams."""
        return getattr(torch, self.name)

    def available(self) -> bool:
        return hasattr(torch, self.name) and bool(self.module.is_available())

    def build(self) -> str:
        """The software that drives the device, for error messages."""
        return f"PyTorch {torch.__version__}"

    def no_device_hint(self) -> str:
        """What to do if none is available."""
        return f"check {self.probe_command} and install a build of PyTorch for this device"

    def count(self) -> int:
        return int(self.module.device_count())

    def select(self, index: int) -> None:
        """Makes a device this process's own. The first one follows the last."""
        self.module.set_device(index % self.count())

    def group_device(self) -> torch.device | None:
        """The `device_id` of a process group; None if the backend follows `select` without it."""
        return None

    def default_dtype(self) -> torch.dtype:
        return torch.bfloat16 if self.module.is_bf16_supported() else torch.float16

    def rng_state(self) -> dict[str, torch.Tensor]:
        """The states of the host's generator and the device's, by their names in a snapshot."""
        return {"torch": torch.get_rng_state(), self.name: self.module.get_rng_state()}

    def set_rng_state(self, states: dict[str, torch.Tensor]) -> None:
        torch.set_rng_state(states["torch"])
        if self.name in states:  # a snapshot may come from another kind of device
            self.module.set_rng_state(states[self.name])

    def properties(self, device: torch.device) -> Any:
        """An object with `name` and `total_memory` in bytes; None for the host."""
        return self.module.get_device_properties(device)

    def peak_memory(self) -> int | None:
        """The most bytes that tensors have taken; None for the host."""
        return int(self.module.max_memory_allocated())

    def reset_peak_memory(self) -> None:
        self.module.reset_peak_memory_stats()

    def empty_cache(self) -> None:
        self.module.empty_cache()

    def problem(self, count: int) -> str | None:
        """Why one of the first `count` devices cannot multiply in bf16. The probe command cannot
        tell, because the driver that is needed depends on the build of PyTorch."""
        for index in range(count):
            try:
                device = torch.device(self.name, index)
                ones = torch.ones(64, 64, dtype=torch.bfloat16, device=device)
                if not bool((ones @ ones == 64).all()):
                    return f"{self.build()} computes a wrong matrix product on {self.noun} {index}"
                if problem := self.kernel_problem(device, torch.bfloat16):
                    return f"{self.build()} cannot train on {self.noun} {index}: {problem}"
            except (RuntimeError, AssertionError) as error:  # the second: a build without support
                return f"{self.build()} cannot train on {self.noun} {index}: {error}"
        return None

    def kernel_problem(self, device: torch.device, dtype: torch.dtype) -> str | None:
        """What `device` computes wrongly in `dtype`. PyTorch's own kernels are not checked."""
        return None
