# SPDX-License-Identifier: Apache-2.0
"""What a decoder gets of a batch: a shared prefix once, and of split rows this rank's tokens."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

import torch

from yeto.backends.torch._context_parallel import TokenSplit
from yeto.decoder.layout import Layout
from yeto.decoder.shared_prefixes import SharedPrefixes
from yeto.kernels.rows import to_device
from yeto.tasks.causal_lm.batch import Batch


@dataclass(frozen=True)
class OwnPart:
    """`batch` has the tokens and targets that this rank computes, and the `cu_seqlens` of the whole
    rows. `join` turns a value for each of these targets into one for each target of all ranks."""

    batch: Batch
    layout: Layout
    join: Callable[[torch.Tensor], torch.Tensor] = lambda values: values
    tokens: slice = field(default_factory=lambda: slice(None))  # Its place among the kept tokens.


def whole(batch: Batch) -> OwnPart:
    ends = batch.cu_seqlens or (0, batch.ids.shape[1])
    return OwnPart(batch, Layout.of(ends, batch.ids.device, len(batch.ids)))


def own_part(batch: Batch, shared: SharedPrefixes | None = None) -> OwnPart:
    """`shared` is on the host."""
    if shared is None and batch.group is None:
        return whole(batch)
    device, part = batch.ids.device, batch.on_host
    assert part.cu_seqlens and part.position_ids is not None
    ends, ids, places, positions = part.cu_seqlens, part.ids, part.position_ids, part.positions
    if shared:
        ids, places, positions = shared.select(ids), shared.select(places), shared.source[positions]
    if batch.group is None:
        part = replace(part, ids=ids, position_ids=places, positions=positions)
        return OwnPart(part.to(device), Layout.of(ends, device, shared=shared))
    split = TokenSplit(batch.group, ids.shape[1])
    own = split.own
    numbers = ((positions >= own.start) & (positions < own.stop)).nonzero()[:, 0]
    part = replace(
        part,
        ids=ids[:, own],
        position_ids=places[:, own],
        positions=positions[numbers] - own.start,
        labels=part.labels[numbers],
        weights=None if part.weights is None else part.weights[numbers],
    )
    join = split.joiner(to_device(numbers, device), batch.targets)
    return OwnPart(part.to(device), Layout.of(ends, device, 1, shared, split), join, own)
