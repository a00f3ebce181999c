# SPDX-License-Identifier: Apache-2.0
"""A frozen base in 4-bit codes (NF4): bitsandbytes on CUDA, plain PyTorch everywhere else.

Both hold the same codes and scales, and so does the native codec that merges adapters into such a
base. The plain form unpacks one layer at a time, again for the backward pass, and gives a gradient
to the layer's input only.
"""

import math
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from torch.nn import functional

from yeto.backends.torch import fsdp_compat
from yeto.backends.torch.devices import kind_of
from yeto.errors import YetoError, install_hint

BLOCK = 64  # values that share a scale
GROUP = 256  # scales that are packed together
_PACKED_TOGETHER = 1 << 25  # Quantizing takes 15 bytes of temporary memory for each value.
LEVELS = (
    -1.0,
    -0.6961928009986877,
    -0.5250730514526367,
    -0.39491748809814453,
    -0.28444138169288635,
    -0.18477343022823334,
    -0.09105003625154495,
    0.0,
    0.07958029955625534,
    0.16093020141124725,
    0.24611230194568634,
    0.33791524171829224,
    0.44070982933044434,
    0.5626170039176941,
    0.7229568362236023,
    1.0,
)


@dataclass(frozen=True)
class Packed:
    """`codes` two a byte, the first in the high half. `scales`: one per block; or, with
    `scale_codes`, the largest of each group of 256, whose `mean` was taken out before."""

    codes: torch.Tensor
    scales: torch.Tensor
    scale_codes: torch.Tensor | None
    mean: torch.Tensor


@cache
def _scale_levels(device: str) -> torch.Tensor:
    from yeto._core import nf4_scale_levels

    return torch.from_numpy(nf4_scale_levels()).to(device)


def quantize(weight: torch.Tensor, doubled: bool) -> Packed:
    """NF4 of a weight in blocks along its flat values."""
    flat = weight.detach().reshape(-1).float()
    levels = torch.tensor(LEVELS, device=flat.device)
    codes, scales = _encode(flat, levels, BLOCK)
    codes = functional.pad(codes, (0, len(codes) % 2))
    codes = codes[::2] << 4 | codes[1::2]
    if not doubled:
        return Packed(codes, scales, None, torch.zeros((), device=flat.device))
    mean = scales.to(kind_of(flat.device).widest_float).mean().float()
    scale_codes, largest = _encode(scales - mean, _scale_levels(str(flat.device)), GROUP)
    return Packed(codes, largest, scale_codes, mean)


def _encode(
    flat: torch.Tensor, levels: torch.Tensor, size: int
) -> tuple[torch.Tensor, torch.Tensor]:
    """Codes uint8 of the nearest levels, and the largest magnitude of each block of `size`."""
    blocks = functional.pad(flat, (0, -len(flat) % size)).view(-1, size)
    largest = blocks.abs().amax(dim=1)
    inside = blocks * (1.0 / largest.clamp(min=1e-38))[:, None]
    middles = (levels[:-1] + levels[1:]) / 2
    codes = torch.bucketize(inside, middles, out_int32=True).to(torch.uint8)
    return codes.view(-1)[: len(flat)], largest


def dequantize(packed: Packed, shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
    """The weight that the codes stand for."""
    scales = packed.scales
    if packed.scale_codes is not None:
        rest = _scale_levels(str(scales.device))[packed.scale_codes.int()]
        scales = rest * scales.repeat_interleave(GROUP)[: len(rest)] + packed.mean
    values = _pairs(str(scales.device))[packed.codes.int()].view(-1)
    values = functional.pad(values, (0, len(scales) * BLOCK - len(values)))
    values = values.view(-1, BLOCK).mul_(scales[:, None])
    return values.view(-1)[: math.prod(shape)].view(shape).to(dtype)


@cache
def _pairs(device: str) -> torch.Tensor:
    """For each byte the two levels in it."""
    levels = torch.tensor(LEVELS)
    return torch.cartesian_prod(levels, levels).to(device)


class _FrozenLinear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, layer: torch.nn.Linear) -> torch.Tensor:
        ctx.layer = layer
        return functional.linear(x, layer.weight, layer.bias)

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        return grads[0] @ ctx.layer.weight, None


class Nf4Linear(torch.nn.Linear):
    """A linear layer whose `weight` is unpacked at each look."""

    def __init__(self, layer: torch.nn.Linear, doubled: bool) -> None:
        torch.nn.Module.__init__(self)
        self.in_features, self.out_features = layer.in_features, layer.out_features
        self.compute_dtype = layer.weight.dtype
        packed = quantize(layer.weight, doubled)
        self.bias = layer.bias
        self.register_buffer("codes", packed.codes)
        self.register_buffer("scales", packed.scales)
        self.register_buffer("scale_codes", packed.scale_codes)
        self.register_buffer("mean", packed.mean)

    @property
    def weight(self) -> torch.Tensor:
        shape = self.out_features, self.in_features
        if not torch.compiler.is_compiling() and not self.codes.untyped_storage().nbytes():
            # The codes are offloaded, and PEFT asks for the weight's type and device.
            return self.mean.new_full((), math.nan, dtype=self.compute_dtype).expand(shape)
        packed = Packed(self.codes, self.scales, self.scale_codes, self.mean)
        return dequantize(packed, shape, self.compute_dtype)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return _FrozenLinear.apply(x, self)


class Nf4Weight(torch.nn.Module):
    """A weight of any shape in one flat parameter, `packed`, which FSDP can shard.

    `parts` equal runs of its values are quantized separately, each as `quantize` would. `packed`
    has the codes of all parts, then their scale codes, scales and means. It holds bytes, whatever
    its type, and must never be cast.
    """

    def __init__(
        self, weight: torch.Tensor, parts: int, doubled: bool, device: torch.device
    ) -> None:
        super().__init__()
        self.shape, self.dtype = weight.shape, weight.dtype
        self._parts, self._doubled = parts, doubled
        self._size = weight.numel() // parts
        blocks = -(-self._size // BLOCK)
        groups = -(-blocks // GROUP)
        scale_bytes = [groups * GROUP, 4 * groups, 4] if doubled else [4 * blocks]
        self._bytes = [parts * size for size in (blocks * BLOCK // 2, *scale_bytes)]
        if device.type == "cuda":
            import_bitsandbytes()  # If it is missing, say so before the whole model is loaded.
        self._store(self._pack(weight.detach().reshape(parts, -1), device))

    def _store(self, sections: list[torch.Tensor]) -> None:
        packed = torch.cat(sections).view(fsdp_compat.BYTES_DTYPE)
        self.packed = torch.nn.Parameter(packed, requires_grad=False)

    def _pack(self, parts: torch.Tensor, device: torch.device) -> list[torch.Tensor]:
        pieces = pad_rows(parts, BLOCK).flatten().split(_PACKED_TOGETHER)
        plain = [quantize(piece.to(device), False) for piece in pieces]
        scales = torch.cat([one.scales for one in plain]).view(len(parts), -1)
        rest = [scales]
        if self._doubled:
            means = scales.to(kind_of(device).widest_float).mean(dim=1, keepdim=True).float()
            centred = pad_rows(scales - means, GROUP).flatten()
            rest = [*_encode(centred, _scale_levels(str(device)), GROUP), means]
        return [one.codes for one in plain] + [one.flatten().view(torch.uint8) for one in rest]

    def unpack(self, first: int = 0, count: int | None = None) -> torch.Tensor:
        """`weight[first : first + count]`, which must consist of whole parts. Outside a pass of a
        sharded model, all ranks call this together."""
        packed: Any = self.packed.detach()
        packed = packed.full_tensor() if hasattr(packed, "full_tensor") else packed
        count = count or self.shape[0]
        own = slice(*(at * self._parts // self.shape[0] for at in (first, first + count)))
        sections = packed.view(torch.uint8).split(self._bytes)
        return self._decode([section.view(self._parts, -1)[own] for section in sections], count)

    def _decode(self, sections: list[torch.Tensor], count: int) -> torch.Tensor:
        """`count` rows of the weight, from the bytes [parts, any] that each section has of them."""
        codes, *rest = sections
        if self._doubled:
            largest, means = (one.view(torch.float32) for one in rest[1:])
            scales = _unpack_scales(rest[0], largest).add_(means)[:, : 2 * codes.shape[1] // BLOCK]
        else:
            scales = rest[0].view(torch.float32)
        values = _unpack_values(codes, scales.contiguous().flatten(), self.dtype)
        return values[:, : self._size].reshape(count, *self.shape[1:])


def pad_rows(rows: torch.Tensor, multiple: int) -> torch.Tensor:
    missing = -rows.shape[1] % multiple
    return functional.pad(rows, (0, missing)) if missing else rows


def has_kernels(tensor: torch.Tensor) -> bool:
    return bool(tensor.is_cuda)


def _unpack_scales(codes: torch.Tensor, largest: torch.Tensor) -> torch.Tensor:
    levels = _scale_levels(str(codes.device))
    if not has_kernels(codes):
        return levels[codes.int()] * largest.repeat_interleave(GROUP, dim=1)
    unpack = import_bitsandbytes().functional.dequantize_blockwise
    return unpack(codes, absmax=largest.flatten(), code=levels, blocksize=GROUP)


def _unpack_values(codes: torch.Tensor, scales: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    shape = len(codes), 2 * codes.shape[1]
    if not has_kernels(codes):
        return dequantize(Packed(codes, scales, None, scales.new_zeros(())), shape, dtype)
    kernels = import_bitsandbytes().functional
    state = kernels.QuantState(scales, shape, blocksize=BLOCK, quant_type="nf4", dtype=dtype)
    return kernels.dequantize_4bit(codes.view(-1, 1), state)


class ShardableNf4Linear(torch.nn.Linear):
    """As `Nf4Linear`, with the weight in an `Nf4Weight`."""

    def __init__(self, quantized: Nf4Weight, bias: torch.nn.Parameter | None) -> None:
        torch.nn.Module.__init__(self)
        self.out_features, self.in_features = quantized.shape
        self.quantized, self.bias = quantized, bias

    @property
    def weight(self) -> torch.Tensor:
        return self.quantized.unpack()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return _FrozenLinear.apply(x, self)


def quantize_model(
    model: Any,
    names: list[str],
    doubled: bool,
    device: torch.device,
    dtype: torch.dtype | None = None,
) -> int:
    """Replaces the named linear layers; the values that now are in 4 bits. With `dtype` each
    weight is cast just before, so that it can stay a mapped file until then."""
    values = 0
    for name in names:
        parent, _, leaf = name.rpartition(".")
        layer = model.get_submodule(name)
        layer.weight.data = layer.weight.data.to(dtype or layer.weight.dtype)
        values += layer.weight.numel()
        replaced = _on_cuda(layer, doubled) if device.type == "cuda" else Nf4Linear(layer, doubled)
        setattr(model.get_submodule(parent), leaf, replaced.to(device))
    return values


def import_bitsandbytes() -> Any:
    try:
        import bitsandbytes.nn
    except ImportError as error:
        raise YetoError(
            "E_SETUP",
            f"--base-quantization nf4 needs the package bitsandbytes on CUDA: {error}",
            hint=install_hint("qlora"),
        ) from error
    return bitsandbytes


def _on_cuda(layer: torch.nn.Linear, doubled: bool) -> Any:
    """The layer in bitsandbytes' form, which packs it when it is moved to the device."""
    layers = import_bitsandbytes().nn
    packed = layers.Linear4bit(
        layer.in_features,
        layer.out_features,
        layer.bias is not None,
        compute_dtype=layer.weight.dtype,
        compress_statistics=doubled,
        quant_type="nf4",
        device="meta",
    )
    packed.weight = layers.Params4bit(
        layer.weight.data,
        requires_grad=False,
        compress_statistics=doubled,
        quant_type="nf4",
        module=packed,
    )
    packed.bias = layer.bias
    return packed
