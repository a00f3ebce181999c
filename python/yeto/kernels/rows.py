# SPDX-License-Identifier: Apache-2.0
"""Where the rows of the current forward pass begin and end, in the forms that kernels take."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from itertools import pairwise

import torch

# Row k of each sequence in a batch is [ends[k], ends[k + 1]).
Ends = tuple[int, ...]

current: ContextVar[Ends | None] = ContextVar("yeto_rows", default=None)


@contextmanager
def rows(cu_seqlens: Ends | None, length: int) -> Iterator[None]:
    """For a forward pass inside: these rows in each sequence, or one that fills it."""
    token = current.set(cu_seqlens or (0, length))
    try:
        yield
    finally:
        current.reset(token)


def lengths(ends: Ends) -> list[int]:
    return [end - begin for begin, end in pairwise(ends)]


# A copy to a GPU waits for the GPU, so the layers of a pass share these tensors.
@lru_cache(maxsize=8)
def offsets(ends: Ends, batch: int, device: torch.device) -> torch.Tensor:
    """int32 [batch * rows + 1]: the rows' ends once the sequences are laid end to end."""
    flat = [sequence * ends[-1] + end for sequence in range(batch) for end in ends[1:]]
    return torch.tensor([0, *flat], dtype=torch.int32, device=device)


@lru_cache(maxsize=8)
def row_numbers(ends: Ends, batch: int, device: torch.device) -> torch.Tensor:
    """int32 [batch, length]: the row of its sequence that each token belongs to."""
    numbers = torch.repeat_interleave(torch.tensor(lengths(ends)))
    return numbers.repeat(batch, 1).to(device, torch.int32)
