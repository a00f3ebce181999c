# SPDX-License-Identifier: Apache-2.0
"""What one forward pass is given: rows side by side with padding, or rows one after another."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch

from yeto.backends.torch._context_parallel import RowGroup
from yeto.kernels.rows import to_device
from yeto.learner.batches import sums_by_row
from yeto.text.processor import ImageInput

PAD_MULTIPLE = 8


class PlacedImage(NamedTuple):
    """`tokens` are the flat positions in a batch's ids whose embeddings the image replaces."""

    image: ImageInput
    tokens: np.ndarray


@dataclass(frozen=True)
class Batch:
    """A micro-batch. The token at flat position `positions[i] + 1` of `ids` is predicted at
    `positions[i]`; it is `labels[i]` and counts `weights[i]` (None: each counts 1).

    Padded: `ids` int64 [rows, length], padding on the right, where a causal model's real tokens
    never look. Packed: `ids` [1, tokens]; row k is [cu_seqlens[k], cu_seqlens[k + 1]), and
    `position_ids` begin at 0 in each. `weight_sum` is what the summed loss is divided by.

    With a `group`, each of its ranks has this packed batch, and computes a part of the tokens.
    """

    ids: torch.Tensor
    positions: torch.Tensor
    labels: torch.Tensor
    tokens: int
    places: tuple[str, ...]
    weights: torch.Tensor | None = None
    position_ids: torch.Tensor | None = None
    cu_seqlens: tuple[int, ...] | None = None
    weight_sum: float = field(default=-1.0)
    images: tuple[PlacedImage, ...] = ()
    group: RowGroup | None = None
    lengths: tuple[int, ...] = ()  # Of padded rows.
    _host: "Batch | None" = None  # What `to` has copied to a device.

    def __post_init__(self) -> None:
        if self.weight_sum < 0:
            total = len(self.labels) if self.weights is None else self.weights.cpu().double().sum()
            object.__setattr__(self, "weight_sum", float(total))

    @property
    def targets(self) -> int:
        return len(self.labels)

    @property
    def row_lengths(self) -> Sequence[int]:
        if self.cu_seqlens:
            return [end - begin for begin, end in pairwise(self.cu_seqlens)]
        return self.lengths or [self.ids.shape[1]] * len(self.ids)

    @property
    def padded_tokens(self) -> int:
        return -(-int(self.ids.numel()) // (self.group.size if self.group else 1))

    @property
    def is_counted(self) -> bool:
        """False for the ranks that only repeat the loss of their group's first rank."""
        return self.group is None or self.group.rank == 0

    @property
    def on_host(self) -> "Batch":
        """Unless the batch was made on a device, this does not wait for it."""
        return self._host or self.to(torch.device("cpu"))

    def sums_by_row(self, values: torch.Tensor) -> np.ndarray:
        """float64 [rows], from a value for each target."""
        ends = self.cu_seqlens or range(0, self.ids.numel() + 1, self.ids.shape[1])
        return sums_by_row(values.cpu().numpy(), self.on_host.positions.numpy(), ends)

    def to(self, device: torch.device) -> "Batch":
        def moved(tensor: torch.Tensor | None) -> Any:
            return None if tensor is None else to_device(tensor, device)

        return replace(
            self,
            ids=moved(self.ids),
            positions=moved(self.positions),
            labels=moved(self.labels),
            weights=moved(self.weights),
            position_ids=moved(self.position_ids),
            _host=None if device.type == "cpu" else self if self.ids.is_cpu else self._host,
        )

    def without_targets(self) -> "Batch":
        """The same rows, of which nothing is trained. Of a split batch, which one rank may not
        hold, it keeps only the first tokens."""
        if self._host:
            return self._host.without_targets().to(self.ids.device)
        none, kept = slice(0), self
        if self.group:
            ids = self.ids[:, :PAD_MULTIPLE]
            places, ends = torch.arange(ids.shape[1])[None].to(ids), (0, ids.shape[1])
            kept = replace(self, ids=ids, position_ids=places, cu_seqlens=ends, group=None)
        return replace(
            kept,
            positions=self.positions[none],
            labels=self.labels[none],
            tokens=0,
            weights=None,
            weight_sum=0.0,
        )


class Bin(Protocol):
    """Rows packed one after another, as the plan gives them. A bin may also have `images`: for
    each row, a sequence of `ImageInput`."""

    ids: np.ndarray
    weights: np.ndarray
    position_ids: np.ndarray
    cu_seqlens: np.ndarray


def pack(bins: Sequence[Bin], places: Sequence[str] = ()) -> Batch:
    """All rows of all bins in one sequence without padding: attention goes by row, so bins that
    are computed together need not be apart."""
    ids = np.concatenate([one.ids for one in bins]).astype(np.int64)
    position_ids = np.concatenate([one.position_ids for one in bins]).astype(np.int64)
    ends = [0]
    for one in bins:
        ends += [ends[-1] + int(end) for end in one.cu_seqlens[1:]]
    targets, weights = _targets(np.concatenate([one.weights for one in bins]), position_ids)
    return Batch(
        torch.from_numpy(ids[None]),
        torch.from_numpy(targets - 1),
        torch.from_numpy(ids[targets]),
        len(ids),
        tuple(places),
        weights,
        torch.from_numpy(position_ids[None]),
        tuple(ends),
        images=place_images(ids, ends, row_images(bins)),
    )


def pad(bins: Sequence[Bin], places: Sequence[str] = ()) -> Batch:
    """All rows of all bins side by side, for models whose rows cannot share a sequence."""
    rows = [(one, slice(*ends)) for one in bins for ends in pairwise(map(int, one.cu_seqlens))]
    longest = max(row.stop - row.start for _, row in rows)
    length = -(-longest // PAD_MULTIPLE) * PAD_MULTIPLE
    ids = np.zeros((len(rows), length), dtype=np.int64)
    loss_weights = np.zeros((len(rows), length), dtype=np.float32)
    for index, (one, row) in enumerate(rows):
        ids[index, : row.stop - row.start] = one.ids[row]
        loss_weights[index, : row.stop - row.start] = one.weights[row]
    inner = np.broadcast_to(np.arange(length), ids.shape).reshape(-1)
    targets, weights = _targets(loss_weights.reshape(-1), inner)
    return Batch(
        torch.from_numpy(ids),
        torch.from_numpy(targets - 1),
        torch.from_numpy(ids.reshape(-1)[targets]),
        sum(len(one.ids) for one in bins),
        tuple(places),
        weights,
        images=place_images(ids.reshape(-1), range(0, ids.size + 1, length), row_images(bins)),
        lengths=tuple(row.stop - row.start for _, row in rows),
    )


def place_images(
    ids: np.ndarray, ends: Sequence[int], images: Sequence[Sequence[ImageInput]]
) -> tuple[PlacedImage, ...]:
    """Gives `images[k]` the first placeholders in row k, which is `ids[ends[k] : ends[k + 1]]`.
    Later ones stay text, since a policy can generate them. Raises ValueError if any is missing."""
    placed = []
    for (begin, end), of_row in zip(pairwise(ends), images, strict=True):
        for image in of_row:
            tokens = begin + np.flatnonzero(ids[begin:end] == image.token_id)[: image.tokens]
            if len(tokens) < image.tokens:
                raise ValueError(f"a row has {len(tokens)} of an image's {image.tokens} tokens")
            placed.append(PlacedImage(image, tokens))
            begin = int(tokens[-1]) + 1
    return tuple(placed)


def row_images(bins: Sequence[Bin]) -> list[Sequence[ImageInput]]:
    return [
        of_row
        for one in bins
        for of_row in getattr(one, "images", None) or [()] * (len(one.cu_seqlens) - 1)
    ]


def _targets(
    weights: np.ndarray, position_ids: np.ndarray
) -> tuple[np.ndarray, torch.Tensor | None]:
    """Flat places of all targets, and their weights unless all are 1. Nothing predicts the first
    token of a row."""
    targets = np.flatnonzero((weights > 0) & (position_ids > 0))
    chosen = weights[targets].astype(np.float32)
    return targets, None if (chosen == 1).all() else torch.from_numpy(chosen)
