# SPDX-License-Identifier: Apache-2.0
"""Keeps the frozen weights of blocks in pinned host memory, and copies each in before it runs.

Diffusers' group offloading cannot train: it has no hook in the backward pass, and it moves the
trained tensors too. Here a block's weights are views of one buffer whose storage is emptied and
filled in place, as FSDP does. So they keep their device, and what autograd has saved of them is
valid again when the backward pass arrives. A second stream copies the next block while one runs.
On a CPU the same copies are made at once, and save nothing.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from fractions import Fraction
from functools import partial
from itertools import accumulate
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from yeto.backends.torch._activation_offload import HostMemory

_ALIGNMENT = 512  # As that of PyTorch's allocator.


class _Weights:
    """The matrices of a block's linear layers, or their 4-bit codes. They start on the host."""

    def __init__(self, host: HostMemory, block: torch.nn.Module) -> None:
        layers = [one for one in block.modules() if isinstance(one, torch.nn.Linear)]
        tensors = [max([*one.parameters(), *one.buffers()], key=torch.numel) for one in layers]
        sizes = [-(-one.nbytes // _ALIGNMENT) * _ALIGNMENT for one in tensors]
        self._host = host
        self._buffer = torch.empty(sum(sizes), dtype=torch.uint8, device=tensors[0].device)
        for tensor, start in zip(tensors, accumulate(sizes, initial=0), strict=False):
            view = self._buffer[start : start + tensor.nbytes].view(tensor.dtype).view(tensor.shape)
            tensor.data = view.copy_(tensor.data)
        self._stored = host.take(self._buffer.nbytes)
        self.await_copy: Callable[[], None] = host.start_copy(self._buffer, self._stored, True)
        self.is_present = True
        self.release()

    def fetch(self) -> None:
        if not self.is_present:
            self._buffer.untyped_storage().resize_(self._buffer.nbytes)
            self.await_copy = self._host.start_copy(self._buffer, self._stored, to_host=False)
            self.is_present = True

    def release(self) -> None:
        if self.is_present:
            self.await_copy()
            self._buffer.untyped_storage().resize_(0)
            self.is_present = False


@dataclass(frozen=True)
class _Block:
    model: int  # The number of its first block.
    is_streamed: bool
    weights: _Weights | None  # None if they never leave the device.


class WeightOffload:
    """Of models that run one at a time, only the active one's blocks are on the device, and its
    streamed blocks only while they run. Hooks do that in any pass, with or without gradients.

    `streamed` is the share of each model's blocks. Without `parks` there is only one model.
    """

    def __init__(self, device: torch.device, streamed: Fraction, parks: bool) -> None:
        self._host = HostMemory(device)
        self._streamed, self._parks = streamed, parks
        self._blocks: list[_Block] = []

    def add(self, blocks: Iterable[torch.nn.Module]) -> None:
        """The blocks of one model, before they get adapters. Each must be on the device by the time
        it is yielded. The streamed ones are spread evenly, so that the others hide their copies."""
        share, model = self._streamed, len(self._blocks)
        for index, module in enumerate(blocks):
            is_streamed = math.floor((index + 1) * share) > math.floor(index * share)
            weights = _Weights(self._host, module) if is_streamed or self._parks else None
            module.register_forward_pre_hook(partial(self._use, len(self._blocks)))
            module.register_forward_hook(partial(self._watch, len(self._blocks)), with_kwargs=True)
            self._blocks.append(_Block(model, is_streamed, weights))

    def _watch(self, number: int, _module: Any, args: Any, kwargs: Any, outputs: Any) -> None:
        """Autograd runs later operators first, so a block's backward pass has ended when the
        gradient of an earlier block's output arrives."""
        given = {id(one) for one in tree_leaves((args, kwargs))}
        for one in tree_leaves(outputs):
            if isinstance(one, torch.Tensor) and one.grad_fn is not None and id(one) not in given:
                one.register_hook(partial(self._use, number))

    def _use(self, number: int, *_: Any) -> None:
        """Makes room for a block, waits for its weights, and starts to copy the next ones."""
        own = self._blocks[number]
        is_backward = torch._C._current_graph_task_id() >= 0  # That includes recomputation.
        ahead = self._blocks[:number][::-1] if is_backward else self._blocks[number + 1 :]
        missing = (
            block.weights
            for block in ahead
            if block.model == own.model and block.weights
            if block.is_streamed or not block.weights.is_present
        )
        needed = [one for one in (own.weights, next(missing, None)) if one]
        for block in self._blocks:
            is_kept = block.model == own.model and not block.is_streamed
            if block.weights and not is_kept and block.weights not in needed:
                block.weights.release()
        for weights in needed:
            weights.fetch()
        if own.weights:
            own.weights.await_copy()
