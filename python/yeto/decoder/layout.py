# SPDX-License-Identifier: Apache-2.0
"""Where the rows of a pass lie. It is worked out on the host, so no layer waits for the GPU."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

import torch

from yeto.backends.torch._context_parallel import TokenSplit
from yeto.decoder.shared_prefixes import SharedPrefixes
from yeto.kernels.rows import Ends, Offsets, attention_offsets


@dataclass(frozen=True)
class Layout:
    """Each sequence has the whole rows `ends`, and `offsets` are the same as tensors. With
    `shared`, the layers get only the tokens that it keeps, and with a `split` only this rank's part
    of those."""

    ends: Ends
    offsets: Offsets
    shared: SharedPrefixes | None = None
    split: TokenSplit | None = None

    @classmethod
    def of(
        cls,
        ends: Ends,
        device: torch.device,
        sequences: int = 1,
        shared: SharedPrefixes | None = None,
        split: TokenSplit | None = None,
    ) -> "Layout":
        offsets = attention_offsets(shared.kept_ends if shared else ends, ends, sequences, device)
        return cls(ends, offsets, shared and shared.to(device), split)

    @contextmanager
    def applied(self) -> Iterator[None]:
        """A decoder that is called inside hands this to its layers. Outside, as in generation, it
        computes as Transformers does."""
        token = current.set(self)
        try:
            yield
        finally:
            current.reset(token)


current: ContextVar[Layout | None] = ContextVar("yeto_layout", default=None)
