# SPDX-License-Identifier: Apache-2.0
"""Attention that never crosses a row, registered with transformers' attention interface.

Where the library would hand an L×L matrix to every layer, `RowMask` says where rows begin and how
far they look back; each row is then one call of a fused kernel. Long rows under a sliding window go
in blocks of the window, so that no mask is larger than twice its square. Soft caps and sinks, which
the fused kernels do not know, are computed row by row with the scores spelled out.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch.nn import functional

from yeto.errors import YetoError

Run = Callable[[Callable[[], torch.Tensor]], torch.Tensor]

OWN = "yeto_rows"
_PROBE_ROWS = (23, 17)

_rows: ContextVar[tuple[int, ...] | None] = ContextVar("yeto_rows", default=None)


@dataclass(frozen=True)
class RowMask:
    """Row k is [cu_seqlens[k], cu_seqlens[k + 1]); a token sees itself and the `window - 1` tokens
    of its row before it, or all of them."""

    cu_seqlens: tuple[int, ...]
    window: int | None


@contextmanager
def rows(cu_seqlens: tuple[int, ...] | None, length: int) -> Iterator[None]:
    """For a forward pass inside: these rows in each sequence, or one that fills it."""
    token = _rows.set(cu_seqlens or (0, length))
    try:
        yield
    finally:
        _rows.reset(token)


def _mask(**arguments: Any) -> Any:
    """The library's hook that makes the masks of a forward pass."""
    from transformers.masking_utils import sdpa_mask

    inside = _rows.get()
    if inside is None:  # somebody else's pass, such as generation with a cache
        return sdpa_mask(**arguments)
    return RowMask(inside, arguments.get("local_size"))


def _attend(
    module: Any,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attention_mask: Any,
    scaling: float | None = None,
    dropout: float = 0.0,
    **more: Any,
) -> tuple[torch.Tensor, None]:
    """The library's hook for the attention of one layer: [batch, heads, length, width] in,
    [batch, length, heads, width] out."""
    if more.get("position_bias") is not None:
        raise ValueError("attention with a learned position bias")
    scale = query.shape[-1] ** -0.5 if scaling is None else scaling
    kernel = _Kernel(scale, dropout, more.get("softcap"), more.get("s_aux"))
    if not isinstance(attention_mask, RowMask):
        causal = attention_mask is None and query.shape[2] > 1
        out = kernel(query, key, value, attention_mask, causal)
        return out.transpose(1, 2).contiguous(), None
    # Split, not sliced: the gradient of a slice is as large as the whole.
    lengths = [end - begin for begin, end in pairwise(attention_mask.cu_seqlens)]
    queries, keys, values = (t.split(lengths, dim=2) for t in (query, key, value))
    parts = [
        part.transpose(1, 2)
        for q, k, v in zip(queries, keys, values, strict=True)
        for part in _row(kernel, q, k, v, attention_mask.window)
    ]
    return torch.cat(parts, dim=1), None


def _row(
    kernel: "_Kernel",
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    window: int | None,
) -> Iterator[torch.Tensor]:
    """One row, in blocks of queries where it is longer than the window."""
    length = query.shape[2]
    if window is None or length <= window:
        yield kernel(query, key, value, None, True)
        return
    for begin in range(0, length, window):
        end, first = min(begin + window, length), max(0, begin - window + 1)
        at = torch.arange(begin, end, device=query.device)[:, None]
        seen = torch.arange(first, end, device=query.device)[None]
        mask = (seen <= at) & (seen > at - window)
        yield kernel(
            query[:, :, begin:end], key[:, :, first:end], value[:, :, first:end], mask, False
        )


@dataclass(frozen=True)
class _Kernel:
    """The attention of some queries to some keys, by a fused kernel where there is one."""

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
        groups = query.shape[1] // key.shape[1]
        if self.softcap is None and self.sinks is None:
            return functional.scaled_dot_product_attention(
                query,
                key,
                value,
                mask,
                self.dropout,
                causal,
                scale=self.scale,
                enable_gqa=groups > 1,
            )
        key, value = (t.repeat_interleave(groups, dim=1) for t in (key, value))
        scores = (query @ key.transpose(2, 3)).float() * self.scale
        if self.softcap is not None:
            scores = torch.tanh(scores / self.softcap) * self.softcap
        if causal:
            mask = torch.ones(scores.shape[-2:], dtype=torch.bool, device=scores.device).tril()
        if mask is not None:
            scores = scores.masked_fill(~mask, float("-inf"))
        if self.sinks is not None:  # one more place to look at for each head, which holds no value
            sink = self.sinks.float().view(1, -1, 1, 1).expand(*scores.shape[:3], 1)
            scores = torch.cat([scores, sink], dim=-1)
        chances = torch.softmax(scores, dim=-1)[..., : key.shape[2]].to(value.dtype)
        return functional.dropout(chances, self.dropout) @ value


def choose(model: Any, flag: str, device: torch.device, run: Run | None = None) -> bool:
    """Gives the model the attention that `--attention-backend` names, and says whether rows can be
    packed with it.

    Two short rows are computed one after another in one sequence and, by the library's plainest
    code, alone. Where they differ, our own kernel and then the library's masks are tried; where
    they still do, rows mix in this model for another reason (recurrence, convolution), and they
    must not be packed. `run` calls what passes data through a model that ranks share. Raises
    YetoError (E_CONFLICT) for a backend that is not to be had.
    """
    run = run or (lambda call: call())
    _register()
    stock = model.config._attn_implementation
    names = [_wanted(model, flag, device), OWN, stock]
    if getattr(model.config.get_text_config(), "attention_chunk_size", None):
        names = [stock]  # rows of more than one chunk have a pattern of their own
    ids = _probe_ids(model, device)
    model.set_attn_implementation("eager")
    alone = [run(partial(_logits, model, row, None)) for row in ids]
    for name in dict.fromkeys(names):
        model.set_attn_implementation(name)
        if _agrees(model, ids, alone, run):
            return True
    return False


def _wanted(model: Any, flag: str, device: torch.device) -> str:
    """The library's name of the kernels to begin with."""
    half = model.dtype == torch.bfloat16
    flash = device.type == "cuda" and half and model._supports_flash_attn and _has_flash_attention()
    if flag == "flex" and device.type == "cuda":
        return "flex_attention"
    if flag == "flash-attn-2" and not flash:
        needs = "a CUDA device, the package flash-attn, and --dtype bf16"
    elif flag == "flex":
        needs = "a CUDA device"
    else:
        return "flash_attention_2" if flash and flag != "sdpa" else OWN
    raise YetoError(
        "E_CONFLICT",
        f"--attention-backend {flag} needs {needs}",
        f"device {device.type}, {str(model.dtype).removeprefix('torch.')}",
        "use --attention-backend sdpa, which works everywhere",
    )


def _has_flash_attention() -> bool:
    from transformers.utils import is_flash_attn_2_available

    return bool(is_flash_attn_2_available())


def _register() -> None:
    from transformers import AttentionInterface
    from transformers.masking_utils import AttentionMaskInterface

    AttentionInterface.register(OWN, _attend)
    AttentionMaskInterface.register(OWN, _mask)


def _probe_ids(model: Any, device: torch.device) -> list[torch.Tensor]:
    vocabulary = model.get_input_embeddings().num_embeddings
    generator = torch.Generator().manual_seed(1)
    return [
        torch.randint(vocabulary, (1, length), generator=generator).to(device)
        for length in _PROBE_ROWS
    ]


def _logits(model: Any, ids: torch.Tensor, ends: tuple[int, ...] | None) -> torch.Tensor:
    position_ids = None
    if ends is not None:
        parts = [torch.arange(end - begin) for begin, end in pairwise(ends)]
        position_ids = torch.cat(parts)[None].to(ids.device)
    training = model.training
    model.eval()
    try:
        with torch.no_grad(), rows(ends, ids.shape[1]):
            return model(input_ids=ids, position_ids=position_ids, use_cache=False).logits
    finally:
        model.train(training)


def _agrees(model: Any, ids: list[torch.Tensor], alone: list[torch.Tensor], run: Run) -> bool:
    """Whether packed rows have the logits they have alone: 1e-4 in fp32, 2 % of their range
    in half precision."""
    first = ids[0].shape[1]
    try:
        ends = (0, first, first + ids[1].shape[1])
        packed = run(partial(_logits, model, torch.cat(ids, dim=1), ends)).float()
    except (RuntimeError, TypeError, ValueError):
        return False  # the model's code and this attention do not fit together
    expected = torch.cat(alone, dim=1).float()
    allowed = 1e-4
    if {model.dtype, alone[0].dtype} != {torch.float32}:
        allowed = 0.02 * float(expected.max() - expected.min())
    return bool((packed - expected).abs().max() <= allowed)
