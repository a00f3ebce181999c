# SPDX-License-Identifier: Apache-2.0
"""How the native trainer lays samples out over ranks and forward passes."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

import numpy as np
import torch

from yeto.rl.trainers.port import TrainingSample
from yeto.tasks.causal_lm.batch import PAD_MULTIPLE, Batch


@dataclass(frozen=True)
class Row:
    """An input of the model, and the samples that have it, by their numbers. It ends before the
    last generated token, so samples that differ only in that token share a row too."""

    ids: np.ndarray
    samples: dict[int, TrainingSample]


@dataclass(frozen=True)
class Bin:
    """Rows that go through the model together. --micro-batch-size counts these."""

    rows: list[Row]

    @property
    def tokens(self) -> int:
        return sum(len(row.ids) for row in self.rows)


@dataclass(frozen=True)
class PolicyBatch:
    """A `MicroBatch`. The targets of `inputs` are the generated tokens of `samples`, in order."""

    inputs: Batch
    samples: dict[int, TrainingSample]  # Empty if the rank only keeps the others company.

    @property
    def targets(self) -> int:
        return self.inputs.targets if self.samples else 0

    @property
    def weight_sum(self) -> float:
        return sum(one.weight * len(one.advantages) for one in self.samples.values())

    @property
    def padded_tokens(self) -> int:
        return self.inputs.padded_tokens

    def to(self, device: torch.device) -> "PolicyBatch":
        return replace(self, inputs=self.inputs.to(device))

    def without_targets(self) -> "PolicyBatch":
        return replace(self, samples={})


def distribute(
    samples: Sequence[TrainingSample], ranks: int, bin_tokens: int, packed: bool
) -> list[list[Bin]]:
    """The bins of each rank. A bin has one row, or at most `bin_tokens` positions. Ranks get about
    equally many tokens, and neighbours stay together, because they share their prompt."""
    rows: dict[bytes, Row] = {}
    for number, one in enumerate(samples):
        ids = one.sample.ids[: np.flatnonzero(one.sample.loss_mask)[-1]]
        rows.setdefault(ids.tobytes(), Row(ids, {})).samples[number] = one
    total, done = sum(len(row.ids) for row in rows.values()), 0
    shares: list[list[Bin]] = [[] for _ in range(ranks)]
    for row in rows.values():
        bins = shares[ranks * (done + len(row.ids) // 2) // total]
        done += len(row.ids)
        lengths = [len(one.ids) for one in (*bins[-1].rows, row)] if bins else []
        if bins and (sum(lengths) if packed else len(lengths) * max(lengths)) <= bin_tokens:
            bins[-1].rows.append(row)
        else:
            bins.append(Bin([row]))
    return shares


def collate(bins: Sequence[Bin], packed: bool) -> PolicyBatch:
    rows = [row for one in bins for row in one.rows]
    lengths = [len(row.ids) for row in rows]
    width = -(-max(lengths) // PAD_MULTIPLE) * PAD_MULTIPLE
    ends = (0, *accumulate(lengths if packed else [width] * len(rows)))
    ids = np.zeros(ends[-1], np.int64)
    samples = {number: one for row in rows for number, one in row.samples.items()}
    positions, labels = [], []
    for begin, row in zip(ends, rows, strict=False):
        ids[begin : begin + len(row.ids)] = row.ids
        for sample in (one.sample for one in row.samples.values()):
            positions.append(begin + np.flatnonzero(sample.loss_mask) - 1)
            labels.append(sample.ids[sample.loss_mask].astype(np.int64))
    inputs = Batch(
        torch.from_numpy(ids).view(1 if packed else len(rows), -1),
        torch.from_numpy(np.concatenate(positions)),
        torch.from_numpy(np.concatenate(labels)),
        sum(lengths),
        (),
    )
    if packed:
        position_ids = torch.cat([torch.arange(length) for length in lengths])[None]
        inputs = replace(inputs, position_ids=position_ids, cu_seqlens=ends)
    return PolicyBatch(inputs, samples)
