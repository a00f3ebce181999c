# SPDX-License-Identifier: Apache-2.0
"""The KV caches of the `hf` engine. They append in place: Transformers' own copies all keys and
values for each token, which for long responses takes longer than the attention."""

import weakref
from typing import Any

import numpy as np
import torch
from transformers.cache_utils import DynamicCache, DynamicLayer

from yeto.tasks.causal_lm.prefixes import common_length

_SPARE_POSITIONS_MIN, _SPARE_POSITIONS_MAX = 16, 64  # Between them, a quarter of the length.
# A prompt with a cached prefix is computed alone. For a short prefix, a batch is faster.
_PREFIX_TOKENS_MIN = 64
_Prefix = tuple[np.ndarray, Any, str | None]  # Token ids, their cache, and the adapter.


class _Appender:
    """Concatenates, and keeps spare memory behind its last result: for some more positions, and
    for the rows that have left."""

    def __init__(self) -> None:
        self._last: weakref.ref[torch.Tensor] | None = None
        self._rows = self._capacity = 0

    def __call__(self, old: torch.Tensor, new: torch.Tensor) -> torch.Tensor:
        """Both are [rows, heads, positions, width], but `old` may be empty."""
        *outer, added, width = new.shape
        used = old.shape[-2] if old.dim() > 1 else 0
        if self._owns(old) and used + added <= self._capacity:
            joined = old.as_strided((*outer, used + added, width), old.stride())
        else:
            joined = self._allocate(new, len(new), used + added)
            if used:
                joined[..., :used, :] = old
        joined[..., used:, :] = new
        self._last = weakref.ref(joined)
        return joined

    def shrunk(self, old: torch.Tensor, moves: torch.Tensor, rows: int, cut: int) -> torch.Tensor:
        old[moves[0]] = old[moves[1]]
        kept = old[:rows, :, cut:]
        if self._owns(old):
            self._last, self._capacity = weakref.ref(kept), self._capacity - cut
        return kept

    def joined(self, old: torch.Tensor, new: torch.Tensor) -> torch.Tensor:
        """The rows of both, of which the shorter are padded on the left."""
        rows, length = len(old) + len(new), max(old.shape[2], new.shape[2])
        if self._owns(old) and rows <= self._rows and length == old.shape[2]:
            joined = old.as_strided((rows, *old.shape[1:]), old.stride())
        else:
            joined = self._allocate(old, rows, length)
            _copy_padded(joined[: len(old)], old)
        _copy_padded(joined[len(old) :], new)
        self._last = weakref.ref(joined)
        return joined

    def _owns(self, tensor: torch.Tensor) -> bool:
        """The decoder replaces the tensors when rows branch."""
        return self._last is not None and self._last() is tensor

    def _allocate(self, like: torch.Tensor, rows: int, length: int) -> torch.Tensor:
        spare = min(max(_SPARE_POSITIONS_MIN, length // 4), _SPARE_POSITIONS_MAX)
        self._rows, self._capacity = rows, length + spare
        return like.new_empty(rows, like.shape[1], self._capacity, like.shape[3])[:, :, :length]


def _copy_padded(target: torch.Tensor, source: torch.Tensor) -> None:
    padding = target.shape[2] - source.shape[2]
    target[:, :, :padding] = 0  # A mask does not hide NaN.
    target[:, :, padding:] = source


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

    def shrink(self, moves: torch.Tensor, rows: int, cut: int) -> None:
        """Copies the rows moves[1] to moves[0], and no others. Then it keeps the first `rows`,
        without their first `cut` positions."""
        self.keys = self._append_keys.shrunk(self.keys, moves, rows, cut)
        self.values = self._append_values.shrunk(self.values, moves, rows, cut)

    def join(self, other: "_InPlaceLayer") -> None:
        self.keys = self._append_keys.joined(self.keys, other.keys)
        self.values = self._append_values.joined(self.values, other.values)


def in_place_cache() -> Any:
    """For inference only. Every layer keeps all positions."""
    cache = DynamicCache()
    cache.layer_class_to_replicate = _InPlaceLayer
    return cache


def spread(cache: Any, paddings: torch.Tensor) -> None:
    """Turns the one row into a row for each of `paddings`, moved to the right by so many positions.
    The length stays, so a padded row loses its last keys."""
    places = torch.arange(cache.get_seq_length(), device=paddings.device) - paddings[:, None]
    places.clamp_(min=0)
    for layer in cache.layers:
        layer.keys = layer.keys[0][:, places].transpose(0, 1)
        layer.values = layer.values[0][:, places].transpose(0, 1)


def _shared(kept: _Prefix, ids: np.ndarray, adapter: str | None) -> int:
    return common_length(kept[0], ids) if kept[2] == adapter else 0


def _copy_row(cache: Any, row: int, positions: slice) -> Any:
    copy = in_place_cache()
    for index, layer in enumerate(cache.layers):
        part = slice(row, row + 1), slice(None), positions
        copy.update(layer.keys[part], layer.values[part], index)
    return copy


class PrefixCache:
    """Keys and values of finished requests, so that an agent's next turn computes only its new
    tokens. They are valid for one version of the weights."""

    def __init__(self) -> None:
        self._kept: list[_Prefix] = []

    def add(self, ids: list[int], cache: Any, row: int, adapter: str | None) -> None:
        """`ids` are the last positions in this row of an `in_place_cache`."""
        if len(ids) < _PREFIX_TOKENS_MIN:
            return
        new = np.array(ids)
        self._kept = [one for one in self._kept if _shared(one, new, adapter) < len(one[0])]
        self._kept.append((new, _copy_row(cache, row, slice(-len(ids), None)), adapter))

    def find(self, ids: list[int], adapter: str | None, common: int = 0) -> Any | None:
        """A new cache with the longest known prefix, which leaves out at least the last token.
        None if that saves little beyond the first `common` tokens."""
        wanted = np.array(ids[:-1])
        lengths = [_shared(one, wanted, adapter) for one in self._kept]
        length = max(lengths, default=0)
        if length - common < max(_PREFIX_TOKENS_MIN, (len(ids) - common) // 4):
            return None
        # Its conversation is running again, so it is the first to be dropped.
        self._kept.insert(0, self._kept.pop(lengths.index(length)))
        return _copy_row(self._kept[0][1], 0, slice(length))

    def shrink(self, rows: int) -> None:
        """Drops used entries, and then the oldest, until `rows` are left."""
        del self._kept[: max(0, len(self._kept) - rows)]
