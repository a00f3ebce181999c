# SPDX-License-Identifier: Apache-2.0
"""Pinned host memory, to which a device copies at full speed and without the host waiting."""

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

import torch

from yeto.backends.torch.devices import kind_of
from yeto.errors import first_line
from yeto.host import host_bytes
from yeto.learner.log import log
from yeto.learner.snapshots.staging import Staging

_HOST_SHARE = 0.5  # The most that the processes of all devices pin together.
_BLOCK_BYTES = 1 << 30
_ALIGNMENT = 64


class Allocator:
    """Pins up to a limit, and gives ordinary memory after that. PyTorch never unpins memory."""

    def __init__(self, device: torch.device, host_share: float = _HOST_SHARE) -> None:
        kind = kind_of(device)
        self._bytes_left = host_share * host_bytes() / max(1, kind.count())
        self._may_pin = not kind.is_host

    def block(self, size: int) -> torch.Tensor:
        if self._may_pin:
            problem = f"the limit is {_HOST_SHARE:.0%} of this machine's memory"
            self._bytes_left -= size
            try:
                if self._bytes_left >= 0:
                    return torch.empty(size, dtype=torch.uint8, pin_memory=True)
            except RuntimeError as error:
                problem = first_line(error)
            self._may_pin = False
            log.info(f"cannot pin more host memory, so some copies will be slower: {problem}")
        return torch.empty(size, dtype=torch.uint8)


_allocator_of = cache(Allocator)


def pinned_bytes(sizes: Sequence[int], device: torch.device) -> list[torch.Tensor]:
    """Flat uint8 buffers, pinned if possible. PyTorch rounds each pinned allocation up to a power
    of two, so they share blocks of such sizes."""
    padded = [max(1, -(-size // _ALIGNMENT)) * _ALIGNMENT for size in sizes]
    remaining = sum(padded)
    unused: list[torch.Tensor] = []  # The end of each block.
    buffers = {}
    for index, size in sorted(enumerate(padded), key=lambda item: -item[1]):
        block = next((at for at, rest in enumerate(unused) if len(rest) >= size), len(unused))
        if block == len(unused):
            wanted = min(_BLOCK_BYTES, 1 << (remaining.bit_length() - 1))
            unused.append(_allocator_of(device).block(max(wanted, 1 << (size - 1).bit_length())))
        buffers[index] = unused[block][: sizes[index]]
        unused[block] = unused[block][size:]
        remaining -= size
    return [buffers[index] for index in range(len(sizes))]


def pinned_like(tensors: Sequence[torch.Tensor], device: torch.device) -> list[torch.Tensor]:
    """Contiguous host tensors of the same shapes and types, without values."""
    buffers = pinned_bytes([tensor.nbytes for tensor in tensors], device)
    pairs = zip(buffers, tensors, strict=True)
    return [buffer.view(tensor.dtype).view(tensor.shape) for buffer, tensor in pairs]


def start_copies(
    targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor], device: torch.device
) -> Callable[[], None]:
    """Queues copies to the host, and returns a function that waits for them on any thread. They
    are on the training stream, so no later step can change a tensor before it is copied."""
    runtime = kind_of(device).module
    for target, source in zip(targets, sources, strict=True):
        if source.numel():  # A rank may have no rows of a tensor.
            target.copy_(source.detach(), non_blocking=True)
    copied = runtime.Event()
    copied.record()
    index = runtime.current_device()

    def wait() -> None:
        runtime.set_device(index)  # A new thread would use device 0.
        copied.synchronize()

    return wait


class PinnedStaging(Staging):
    """Copies the tensors of a device to pinned memory, and any others as `Staging` does."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = device
        self._await_copies: Callable[[], None] = lambda: None

    def wait(self) -> None:
        self._await_copies()

    def _allocate(self, tensors: Mapping[str, Any]) -> dict[str, Any]:
        on_device, others = self._split(tensors)
        pinned = pinned_like(list(on_device.values()), self._device)
        return dict(zip(on_device, pinned, strict=True)) | super()._allocate(others)

    def _fill(self, buffers: Mapping[str, Any], tensors: Mapping[str, Any]) -> None:
        on_device, others = self._split(tensors)
        targets = [buffers[name] for name in on_device]
        self._await_copies = start_copies(targets, list(on_device.values()), self._device)
        super()._fill(buffers, others)

    def _split(self, tensors: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        on_device = {
            name: tensor
            for name, tensor in tensors.items()
            if isinstance(tensor, torch.Tensor) and tensor.device.type == self._device.type
        }
        return on_device, {name: one for name, one in tensors.items() if name not in on_device}
