# SPDX-License-Identifier: Apache-2.0
"""Frozen weights that keep the 4-bit codes and scales of their checkpoint in memory."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from importlib.util import find_spec
from typing import Any

import torch
from torch.nn import functional

from yeto.backends.torch import nf4
from yeto.backends.torch._quantized_checkpoint import DequantizedSlice, dtype_of

_E2M1 = (0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0, -0.0, -0.5, -1.0, -1.5, -2.0, -3.0, -4.0, -6.0)
_MXFP4_BLOCK = 32


def keep_codes(
    parts: Sequence[Any], like: torch.Tensor, device: torch.device
) -> nf4.Nf4Weight | None:
    """The weight with the shape and type of `like` whose values are those of the stored `parts`,
    one after another. None unless they fit, and are all in the same 4-bit format."""
    if not parts or not all(isinstance(part, DequantizedSlice) for part in parts):
        return None
    shape = torch.Size(parts[0].get_shape())
    if shape[-1] != like.shape[-1] or len(parts) * shape.numel() != like.numel():
        return None
    if shape == like.shape and parts[0].part("_blocks") is not None:
        return Mxfp4Weight(parts[0], like, device)
    if layers := parts[0].weight.expert_layers():
        parts = [DequantizedSlice(layer, parts[0].stored) for layer in layers]
    settings, *others = {_bitsandbytes_settings(part) for part in parts}
    if settings is None or others:
        return None
    return BitsAndBytesWeight(parts, settings, like, device, transposed=bool(layers))


class _StoredWeight(nf4.Nf4Weight):
    """`packed` holds `sections`, which are bytes of the shape [parts, any]."""

    def __init__(
        self, sections: list[torch.Tensor], like: torch.Tensor, device: torch.device
    ) -> None:
        torch.nn.Module.__init__(self)
        self.shape = like.shape
        self.dtype = like.dtype
        self._parts = len(sections[0])
        sections = [
            nf4.pad_rows(section.to(device), torch.float32.itemsize) for section in sections
        ]
        self._bytes = [section.numel() for section in sections]
        self._store([section.flatten() for section in sections])


class Mxfp4Weight(_StoredWeight):
    """gpt-oss's experts [experts, in, out], in the layout of `Mxfp4Layout` in C++."""

    def __init__(self, stored: Any, like: torch.Tensor, device: torch.device) -> None:
        sections = [stored.part(name).reshape(len(like), -1) for name in ("_blocks", "_scales")]
        super().__init__(sections, like, device)

    def _decode(self, sections: list[torch.Tensor], count: int) -> torch.Tensor:
        codes, exponents = sections
        pairs = _e2m1_pairs(codes.device).index_select(0, codes.flatten().int())
        values = pairs.view(torch.bfloat16).view(count, -1, _MXFP4_BLOCK)
        # A scale's byte is the exponent field of a bfloat16, in which the product is exact.
        scales = (exponents[:, : values.shape[1], None].short() << 7).view(torch.bfloat16)
        return values.mul_(scales).view(count, self.shape[2], self.shape[1]).to(self.dtype).mT


@dataclass(frozen=True)
class _BitsAndBytesSettings:
    """`scale_levels` is empty without double quantization."""

    quant_type: str
    size: int
    dtype: torch.dtype
    block: int
    levels: tuple[float, ...]
    scale_block: int
    scale_levels: tuple[float, ...]


def _quant_state(stored: DequantizedSlice) -> dict[str, Any]:
    for quant_type in ("nf4", "fp4"):
        if (text := stored.part(f".quant_state.bitsandbytes__{quant_type}")) is not None:
            return dict(json.loads(text.numpy().tobytes()), quant_type=quant_type)
    return {}


def _bitsandbytes_settings(stored: Any) -> _BitsAndBytesSettings | None:
    state = _quant_state(stored)
    if not state:
        return None
    scale_block = state.get("nested_blocksize", 0)
    return _BitsAndBytesSettings(
        quant_type=state["quant_type"],
        size=torch.Size(state["shape"]).numel(),
        dtype=dtype_of(stored.weight),
        block=state["blocksize"],
        levels=tuple(stored.part(".quant_map").tolist()),
        scale_block=scale_block,
        scale_levels=tuple(stored.part(".nested_quant_map").tolist()) if scale_block else (),
    )


class BitsAndBytesWeight(_StoredWeight):
    """NF4 or FP4 matrices, in the layout of `BitsAndBytesLayout` in C++. The kernels of
    bitsandbytes unpack them on CUDA if it is installed, and plain PyTorch otherwise.
    If `transposed`, the weight is [experts, in, out] and its parts are [out, in]."""

    def __init__(
        self,
        parts: Sequence[Any],
        settings: _BitsAndBytesSettings,
        like: torch.Tensor,
        device: torch.device,
        transposed: bool,
    ) -> None:
        def section(suffix: str, multiple: int = 1) -> torch.Tensor:
            rows = [part.part(suffix).flatten().view(torch.uint8) for part in parts]
            return nf4.pad_rows(torch.stack(rows), multiple)

        sections = [section("", settings.block // 2), section(".absmax", settings.scale_block or 1)]
        if settings.scale_block:
            offsets = [[_quant_state(part)["nested_offset"]] for part in parts]
            sections.append(section(".nested_absmax"))
            sections.append(torch.tensor(offsets, dtype=torch.float32).view(torch.uint8))
        super().__init__(sections, like, device)
        self._settings = settings
        self._transposed = transposed

    def _decode(self, sections: list[torch.Tensor], count: int) -> torch.Tensor:
        settings = self._settings
        codes = sections[0]
        shape = len(codes), 2 * codes.shape[1]
        scales = self._scales(sections[1:])[:, : shape[1] // settings.block].contiguous().flatten()
        if kernels := _kernels_for(codes):
            state = kernels.QuantState(
                scales,
                shape,
                blocksize=settings.block,
                quant_type=settings.quant_type,
                dtype=settings.dtype,
            )
            values = kernels.dequantize_4bit(codes.view(-1, 1), state)
        else:
            pairs = functional.embedding(codes.int(), _level_pairs(settings.levels, codes.device))
            values = pairs.view(-1, settings.block).mul_(scales[:, None]).to(settings.dtype)
        values = values.view(shape)[:, : settings.size].to(self.dtype)
        if self._transposed:
            return values.reshape(count, self.shape[2], self.shape[1]).mT
        return values.reshape(count, *self.shape[1:])

    def _scales(self, sections: list[torch.Tensor]) -> torch.Tensor:
        """Float32 [parts, at least its blocks]."""
        block = self._settings.scale_block
        if not block:
            return sections[0].view(torch.float32)
        codes = sections[0]
        largest, offsets = (section.view(torch.float32) for section in sections[1:])
        levels = _level_table(self._settings.scale_levels, codes.device)
        if kernels := _kernels_for(codes):
            centered = kernels.dequantize_blockwise(
                codes, absmax=largest.flatten(), code=levels, blocksize=block
            )
        else:
            centered = levels[codes.int()] * largest.repeat_interleave(block, dim=1)
        return centered.add_(offsets)


def _kernels_for(codes: torch.Tensor) -> Any:
    if nf4.has_kernels(codes) and _has_bitsandbytes():
        return nf4.import_bitsandbytes().functional
    return None


@cache
def _has_bitsandbytes() -> bool:
    return find_spec("bitsandbytes") is not None


@cache
def _level_table(levels: tuple[float, ...], device: torch.device) -> torch.Tensor:
    return torch.tensor(levels, dtype=torch.float32, device=device)


@cache
def _level_pairs(levels: tuple[float, ...], device: torch.device) -> torch.Tensor:
    """[256, 2]: the levels of each byte's high and low half."""
    table = _level_table(levels, device)
    return torch.cartesian_prod(table, table)


@cache
def _e2m1_pairs(device: torch.device) -> torch.Tensor:
    """[256]: the two bfloat16 values of each byte, as one int32."""
    return _level_pairs(_E2M1, device).flip(1).bfloat16().view(torch.int32).flatten()
