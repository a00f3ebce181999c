# SPDX-License-Identifier: Apache-2.0
"""Where the rows of a pass begin and end, in the forms that kernels take."""

from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

import torch

# Row k of each sequence in a batch is [ends[k], ends[k + 1]).
Ends = tuple[int, ...]


class Offsets(NamedTuple):
    """The rows as `offsets` gives them. A row may have queries only for its last tokens."""

    queries: torch.Tensor
    keys: torch.Tensor
    longest_queries: int
    longest_keys: int


def to_device(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """The host does not wait for a GPU, which it would without pinned memory."""
    if device.type == "cuda" and tensor.is_cpu:
        tensor = tensor.pin_memory()
    return tensor.to(device, non_blocking=device.type != "cpu")


def lengths(ends: Ends) -> list[int]:
    return [end - begin for begin, end in pairwise(ends)]


def attention_offsets(queries: Ends, keys: Ends, batch: int, device: torch.device) -> Offsets:
    starts = offsets(queries, batch, device), offsets(keys, batch, device)
    return Offsets(*starts, max(lengths(queries)), max(lengths(keys)))


# The layers of a pass share these tensors.
@lru_cache(maxsize=8)
def offsets(ends: Ends, batch: int, device: torch.device) -> torch.Tensor:
    """int32 [batch * rows + 1]: the rows' ends once the sequences are laid end to end."""
    flat = [sequence * ends[-1] + end for sequence in range(batch) for end in ends[1:]]
    return to_device(torch.tensor([0, *flat], dtype=torch.int32), device)


@lru_cache(maxsize=8)
def row_numbers(ends: Ends, batch: int, device: torch.device) -> torch.Tensor:
    """int32 [batch, length]: the row of its sequence that each token belongs to."""
    numbers = torch.repeat_interleave(torch.tensor(lengths(ends)))
    return to_device(numbers.repeat(batch, 1).int(), device)
