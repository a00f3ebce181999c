# SPDX-License-Identifier: Apache-2.0
"""Three ways to compute softmax attention. None of them needs memory for all scores of a long row.

Queries, keys and values are [batch, heads, length, width]; keys and values may have fewer heads.
"""

from dataclasses import dataclass

import torch
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from yeto.tasks.causal_lm import _flash_attention, _flash_operator, kernel_check
from yeto.tasks.causal_lm.rows import Ends, lengths, offsets

VARLEN = "PyTorch's variable-length FlashAttention"
VARLEN_DEVICES = ("cuda", "meta")
BLOCK_SCORES = 1 << 26  # The most scores in a block of queries: 256 MiB in float32.
_FLASH_WIDTH_MAX = 256
_NPU_WIDTH_MAX = 512


@dataclass(frozen=True)
class Kernel:
    """The attention of one layer. A sink is an extra score per head that has no value."""

    scale: float
    dropout: float
    softcap: float | None
    sinks: torch.Tensor | None  # [heads]
    uses_package: bool = False  # `varlen` calls the package flash-attn instead of PyTorch.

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
            kernel_check.used.add("attention in blocks of queries")
            return self._in_blocks((query, key, value), mask, causal, block)
        kernel_check.used.add("scaled_dot_product_attention")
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

    def fits_varlen(self, query: torch.Tensor, value: torch.Tensor) -> bool:
        """Whether FlashAttention is documented to take these inputs."""
        width = query.shape[-1]
        if self.uses_package:
            is_offered = self.sinks is None and _flash_attention.has_package(query.device)
        else:
            is_offered = self.softcap is None and query.device.type in VARLEN_DEVICES
        return (
            is_offered
            and query.dtype in (torch.bfloat16, torch.float16)
            and value.shape[-1] <= width <= _FLASH_WIDTH_MAX
            and width % 8 == 0
            and self.dropout == 0
        )

    def varlen(
        self,
        inputs: tuple[torch.Tensor, ...],
        ends: Ends,
        window: int | None,
        query_ends: Ends | None = None,
    ) -> torch.Tensor:
        """All rows of queries, keys and values in one call: [batch, length, heads, width]. With
        `query_ends`, each row has queries only for its last tokens."""
        batch, device = len(inputs[0]), inputs[0].device
        starts, longest = offsets(ends, batch, device), max(lengths(ends))
        queries = query_ends or ends
        layout = (offsets(queries, batch, device), starts, max(lengths(queries)), longest)
        return self.varlen_attention(inputs, layout, window)

    def varlen_attention(
        self,
        inputs: tuple[torch.Tensor, ...],
        layout: tuple[torch.Tensor, torch.Tensor, int, int],
        window: int | None,
    ) -> torch.Tensor:
        """`layout` has the offsets of the queries and of the keys, and their longest rows."""
        query, key, value = inputs
        batch, width = query.shape[0], value.shape[-1]
        if width < query.shape[-1]:  # Latent attention has narrower values than keys.
            value = functional.pad(value, (0, query.shape[-1] - width))
        flat = [t.transpose(1, 2).flatten(0, 1).contiguous() for t in (query, key, value)]
        reach = -1 if window is None or window >= layout[3] else window - 1
        if self.uses_package:
            out = _flash_attention.with_package(
                *flat, *layout, scale=self.scale, reach=(reach, 0), softcap=self.softcap
            )
        else:
            query, key, value = flat
            out = _flash_operator.attend(query, key, value, self.sinks, layout, self.scale, reach)
        return out[..., :width].unflatten(0, (batch, -1))
