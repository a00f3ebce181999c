# SPDX-License-Identifier: Apache-2.0
"""Softmax attention in plain PyTorch, which never needs memory for all scores of a long row.

Queries, keys and values are [batch, heads, length, width]; keys and values may have fewer heads.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.checkpoint import checkpoint

from yeto.kernels.check import Comparison
from yeto.kernels.operation import Compute, Operation, Sample
from yeto.kernels.rows import Ends, attention_offsets, lengths

BLOCK_SCORES = 1 << 26  # The most scores in a block of queries: 256 MiB in float32.
_NPU_WIDTH_MAX = 512
_CHECKED_WINDOW = 5
_CHECKED_QUERIES = (0, 139, 140, 170)  # The ends of the queries that `ENDS` keep.


@dataclass(frozen=True)
class Kernel:
    """The attention of one layer. A sink is an extra score per head that has no value."""

    scale: float
    dropout: float
    softcap: float | None
    sinks: torch.Tensor | None  # [heads]

    def __call__(
        self,
        query: torch.Tensor,
        key: torch.Tensor,
        value: torch.Tensor,
        mask: torch.Tensor | None,
        causal: bool,
    ) -> torch.Tensor:
        """[batch, heads, queries, width]. `mask` is [..., queries, keys], boolean or additive."""
        block = max(1, BLOCK_SCORES // (query.shape[0] * query.shape[1] * key.shape[2]))
        plain = self.softcap is None and self.sinks is None
        if not (plain and (query.shape[2] <= block or self._is_fused(query, value, mask))):
            return self._in_blocks((query, key, value), mask, causal, block)
        groups = query.shape[1] // key.shape[1]
        if groups > 1 and query.device.type != "cpu":
            # The memory-efficient kernel takes masks and wide heads, but no grouped heads.
            key, value = (t.repeat_interleave(groups, dim=1) for t in (key, value))
            groups = 1
        if mask is not None and mask.is_floating_point():
            mask = mask.to(query.dtype)
        return functional.scaled_dot_product_attention(
            query, key, value, mask, self.dropout, causal, scale=self.scale, enable_gqa=groups > 1
        )

    def _is_fused(
        self, query: torch.Tensor, value: torch.Tensor, mask: torch.Tensor | None
    ) -> bool:
        """Whether SDPA has a kernel for these inputs that does not store the scores."""
        if query.device.type == "cpu":
            return self.dropout == 0 and query.shape[-1] == value.shape[-1]
        if query.device.type == "npu":
            boolean = mask is None or mask.dtype == torch.bool
            return boolean and query.shape[-1] == value.shape[-1] <= _NPU_WIDTH_MAX
        return query.device.type == "cuda" and query.shape[-1] % 8 == value.shape[-1] % 8 == 0

    def _in_blocks(
        self, inputs: tuple[torch.Tensor, ...], mask: torch.Tensor | None, causal: bool, block: int
    ) -> torch.Tensor:
        """The backward pass computes the scores of each block again."""
        query, key, value = inputs
        if query.shape[2] > block:  # The blocks' gradients are added up in float32.
            key, value = key.float(), value.float()
        parts = []
        for index, queries in enumerate(query.split(block, dim=2)):
            begin, end = index * block, index * block + queries.shape[2]
            seen = slice(end if causal else None)
            parts.append(
                checkpoint(
                    self._block,
                    queries,
                    key[:, :, seen],
                    value[:, :, seen],
                    None if mask is None else mask[..., begin:end, :],
                    causal,
                    use_reentrant=False,
                    preserve_rng_state=self.dropout > 0,
                )
            )
        return torch.cat(parts, dim=2)

    def _block(
        self,
        query: torch.Tensor,
        key: torch.Tensor,
        value: torch.Tensor,
        mask: torch.Tensor | None,
        causal: bool,
    ) -> torch.Tensor:
        """With `causal` the queries are those of the last keys."""
        batch, heads, queries, width = query.shape
        shared, keys = key.shape[1:3]
        scores = query.reshape(batch, shared, -1, width) @ key.to(query.dtype).transpose(2, 3)
        scores = scores.view(batch, heads, queries, keys).float() * self.scale
        if self.softcap is not None:
            scores = torch.tanh(scores / self.softcap) * self.softcap
        if causal:
            mask = scores.new_ones(queries, keys, dtype=torch.bool).tril(keys - queries)
        if mask is not None:
            additive = mask.is_floating_point()
            lowest = torch.finfo(scores.dtype).min  # With -inf, padding on the left would be NaN.
            scores = scores + mask if additive else scores.masked_fill(~mask, lowest)
        if self.sinks is not None:
            sink = self.sinks.float().view(1, -1, 1, 1).expand(batch, heads, queries, 1)
            scores = torch.cat([scores, sink], dim=-1)
        weights = torch.softmax(scores, dim=-1)[..., :keys].to(query.dtype)
        weights = functional.dropout(weights, self.dropout).reshape(batch, shared, -1, keys)
        return (weights @ value.to(query.dtype)).view(batch, heads, queries, -1)


@dataclass(frozen=True)
class Attention(Operation):
    """Causal attention within rows, without dropout: queries, keys, values and perhaps sinks in,
    [batch, length, heads, width] out. Kernels take the rows as `Offsets`. In a comparison with
    `query_ends`, each row has queries only for its last tokens."""

    name = "attention"
    slack = 1.5  # FlashAttention's backward pass starts from its rounded output.

    dtype: torch.dtype
    width: int
    softcap: float | None
    has_sinks: bool
    scale: float = field(compare=False)
    window: int | None = field(compare=False)
    query_ends: Ends | None = field(compare=False, default=None)

    @classmethod
    def of(cls, kernel: Kernel, inputs: Sequence[torch.Tensor], window: int | None) -> "Attention":
        query, key, value = inputs
        width, has_sinks = query.shape[-1], kernel.sinks is not None
        size = 2 / (kernel.scale * width**0.5)  # The scores get a spread of about 1.3.
        samples = [Sample.like("the queries", query, 2, -size, size)]
        samples += [Sample.like("the keys", key, 2), Sample.like("the values", value, 2)]
        if kernel.sinks is not None:
            samples.append(Sample.like("the sinks", kernel.sinks, None))
        return cls(query.dtype, samples, width, kernel.softcap, has_sinks, kernel.scale, window)

    @property
    def reference_name(self) -> str:
        is_plain = self.softcap is None and not self.has_sinks
        return "scaled_dot_product_attention" if is_plain else "attention in blocks of queries"

    def reference(self, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        kernel = Kernel(self.scale, 0.0, self.softcap, tensors[3] if self.has_sinks else None)
        return row_by_row(kernel, tensors[:3], ends, self.window)

    def compare(self, kernel: Compute, device: torch.device) -> Comparison:
        with sdpa_kernel(SDPBackend.MATH):  # Otherwise FlashAttention would judge itself.
            return super().compare(kernel, device)

    def variants(self) -> Sequence[Operation]:
        return [
            replace(self, window=window, query_ends=queries)
            for window in (None, _CHECKED_WINDOW)
            for queries in (None, _CHECKED_QUERIES)
        ]

    def run(self, kernel: Compute, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        queries = self.query_ends or ends
        kept = list(zip(ends[1:], lengths(queries), strict=True))

        def last(tensor: torch.Tensor, dim: int) -> torch.Tensor:
            if self.query_ends is None:
                return tensor
            return torch.cat([tensor.narrow(dim, end - count, count) for end, count in kept], dim)

        if kernel is Attention.reference:
            return last(self.reference(ends, *tensors), 1)
        offsets = attention_offsets(queries, ends, 1, tensors[0].device)
        return kernel(self, offsets, last(tensors[0], 2), *tensors[1:])


@dataclass(frozen=True)
class LongAttention(Attention):
    """One long row without a window. Without a kernel of its own, it is computed like others."""

    name = "attention in long rows"

    @property
    def reference_name(self) -> str:
        return ""

    def variants(self) -> Sequence[Operation]:
        return [self]

    def run(self, kernel: Compute, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        return kernel(self, (0, ends[-1]), *tensors)


def row_by_row(
    kernel: Kernel, inputs: tuple[torch.Tensor, ...], ends: Ends, window: int | None
) -> torch.Tensor:
    # Split, not sliced: the gradient of a slice is as large as the whole.
    queries, keys, values = (t.split(lengths(ends), dim=2) for t in inputs)
    parts = [
        part.transpose(1, 2)
        for q, k, v in zip(queries, keys, values, strict=True)
        for part in _row(kernel, q, k, v, window)
    ]
    return torch.cat(parts, dim=1)


def _row(
    kernel: Kernel,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    window: int | None,
) -> Iterator[torch.Tensor]:
    """One row, in pieces of the window's length. A piece sees itself and the one before it."""
    if window is None or query.shape[2] <= window:
        yield kernel(query, key, value, None, True)
        return
    queries, keys, values = (t.split(window, dim=2) for t in (query, key, value))
    yield kernel(queries[0], keys[0], values[0], None, True)
    band = query.new_ones(window, 2 * window, dtype=torch.bool).triu(1).tril(window)
    for index, piece in enumerate(queries[1:]):
        k, v = (torch.cat(t[index : index + 2], dim=2) for t in (keys, values))
        yield kernel(piece, k, v, band[: piece.shape[2], : k.shape[2]], False)
