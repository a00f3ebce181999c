# SPDX-License-Identifier: Apache-2.0
"""A KV cache that appends in place. Transformers' own copies all keys and values for each token,
which for long responses takes longer than the attention."""

import weakref
from typing import Any

import torch
from transformers.cache_utils import DynamicCache, DynamicLayer

_SPARE_POSITIONS = 64


class _Appender:
    """Concatenates along the positions, and keeps spare memory behind its last result."""

    def __init__(self) -> None:
        self._last: weakref.ref[torch.Tensor] | None = None
        self._capacity = 0

    def __call__(self, old: torch.Tensor, new: torch.Tensor) -> torch.Tensor:
        """Both are [rows, heads, positions, width], but `old` may be empty."""
        *outer, added, width = new.shape
        used = old.shape[-2] if old.dim() > 1 else 0
        # The decoder replaces the tensors when rows join or leave.
        is_own = self._last is not None and self._last() is old
        if is_own and used + added <= self._capacity:
            joined = old.as_strided((*outer, used + added, width), old.stride())
        else:
            self._capacity = used + added + _SPARE_POSITIONS
            joined = new.new_empty(*outer, self._capacity, width)[..., : used + added, :]
            if used:
                joined[..., :used, :] = old
        joined[..., used:, :] = new
        self._last = weakref.ref(joined)
        return joined


class _InPlaceLayer(DynamicLayer):
    keys: torch.Tensor
    values: torch.Tensor

    def __init__(self) -> None:
        super().__init__()
        self._append_keys, self._append_values = _Appender(), _Appender()

    def update(
        self, keys: torch.Tensor, values: torch.Tensor, *_: Any, **__: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        if not self.is_initialized:
            self.lazy_initialization(keys, values)
        self.keys = self._append_keys(self.keys, keys)
        self.values = self._append_values(self.values, values)
        return self.keys, self.values


def in_place_cache() -> Any:
    """For inference only. Every layer keeps all positions."""
    cache = DynamicCache()
    cache.layer_class_to_replicate = _InPlaceLayer
    return cache
