# SPDX-License-Identifier: Apache-2.0
"""Host copies of the trained tensors on an accelerator, for the boundary."""

from collections.abc import Callable

import torch

from yeto.backends.torch._pinned import start_copies
from yeto.backends.torch.devices import device_kind
from yeto.backends.torch.offload import restore

_ADDED_VALUES = 1 << 24  # The most that `_add_to_device` has on the device at once.


class Mirrors:
    """Pinned host copies of device tensors, kept equal by the callbacks of the boundary.

    They are called one at a time, and but for `read_staged` between two steps on the trainer's
    thread.
    """

    def __init__(self, device: list[torch.nn.Parameter], host: list[torch.Tensor]) -> None:
        self.device, self.host = device, host
        self._runtime = device_kind(device[0].device.type).module
        self._side = self._runtime.Stream()
        self._staged: dict[int, torch.Tensor] = {}

    def stage(self, indices: list[int]) -> None:
        """Orders a copy inside the device, which is all that the next step waits for."""
        restore()
        self._staged = {index: _copy(self.device[index].detach()) for index in indices}
        self._side.wait_stream(self._runtime.current_stream())

    def read_staged(self, indices: list[int]) -> None:
        """That copy to the host, on a stream of its own while training goes on."""
        self._runtime.set_device(self.device[0].device)  # A new thread would use device 0.
        with self._runtime.stream(self._side):
            for index in indices:
                # It returns when it is done, so the staged memory is free for the other stream.
                self.host[index].copy_(self._staged.pop(index))

    def refresh(self, indices: list[int]) -> None:
        """Device to host, before the boundary reads."""
        restore()
        for index in indices:
            self.host[index].copy_(self.device[index].detach(), non_blocking=True)
        self._runtime.synchronize()

    def push(self, indices: list[int]) -> None:
        """Host to device, after the boundary has written."""
        restore()
        with torch.no_grad():
            for index in indices:
                self.device[index].copy_(self.host[index], non_blocking=True)
        # The host copy may be written again as soon as this returns.
        self._runtime.synchronize()

    def _start_refresh(self, indices: list[int]) -> Callable[[], None]:
        targets = [self.host[index] for index in indices]
        sources = [self.device[index] for index in indices]
        return start_copies(targets, sources, self.device[0].device)

    def _add_to_device(self, indices: list[int]) -> None:
        for index in indices:
            weights = self.device[index].detach().view(-1).split(_ADDED_VALUES)
            changes = self.host[index].view(-1).split(_ADDED_VALUES)
            for piece, change in zip(weights, changes, strict=True):
                piece.add_(change.to(piece.device, non_blocking=True))
        if indices:
            self._runtime.synchronize()  # As in `push`.


def _copy(tensor: torch.Tensor) -> torch.Tensor:
    """On the device if it has the memory. A copy to the host makes the next step wait."""
    try:
        return tensor.clone()
    except torch.OutOfMemoryError:
        return tensor.to("cpu", copy=True)
