# SPDX-License-Identifier: Apache-2.0
"""A frozen linear layer in 4 bits, with the same NF4 values as on PyTorch islands.

MLX's own 4-bit formats are faster, but round to other values, so each kind of island would adapt a
different model.
"""

import math
from functools import cache
from typing import Any

import mlx.core as mx
import numpy as np

from yeto import _core

_BLOCK = 64  # values that share a scale
_GROUP = 256  # scales that are quantized together


@cache
def _tables() -> tuple[Any, Any]:
    """The two levels that each byte of codes stands for, and the levels of quantized scales."""
    every_byte, ones = np.arange(256, dtype=np.uint8), np.ones(512 // _BLOCK, np.float32)
    pairs = _core.nf4_dequantize(every_byte, ones, np.empty(0, np.uint8), 0.0, 512)
    return mx.array(pairs.reshape(256, 2)), mx.array(_core.nf4_scale_levels())


def round_experts(stacked: Any, doubled: bool) -> Any:
    """[experts, out, in] with the values that NF4 gives each matrix. It saves no memory."""
    values = np.array(stacked.astype(mx.float32)).reshape(len(stacked), -1)
    for matrix in values:
        matrix[:] = _core.nf4_dequantize(*_core.nf4_quantize(matrix, doubled), matrix.size)
    rounded = mx.array(values).reshape(stacked.shape).astype(stacked.dtype)
    mx.eval(rounded)
    return rounded


class Nf4Linear:
    """Unpacks its weight for each product, and again in the backward pass."""

    def __init__(self, layer: Any, doubled: bool) -> None:
        self.shape, self._dtype = layer.weight.shape, layer.weight.dtype
        self._bias = layer.get("bias")
        values = np.array(layer.weight.astype(mx.float32), copy=False).reshape(-1)
        codes, scales, scale_codes, self._mean = _core.nf4_quantize(values, doubled)
        self._codes = mx.array(np.pad(codes, (0, -len(codes) % (_BLOCK // 2))))
        self._scales = mx.array(scales)
        self._scale_codes = mx.array(scale_codes) if doubled else None

    def __call__(self, x: Any) -> Any:
        product = mx.custom_function(lambda rows: rows @ self.weight(after=rows).T)
        product.vjp(lambda _rows, gradient, _out: gradient @ self.weight(after=gradient))
        return product(x) if self._bias is None else product(x) + self._bias

    def weight(self, after: Any) -> Any:
        """Not computed before `after`, so that MLX cannot unpack all layers ahead of time."""
        pairs, levels = _tables()
        codes, scales = mx.depends([self._codes, self._scales], [after])
        if self._scale_codes is not None:
            largest = mx.repeat(scales, _GROUP)[: self._scale_codes.size]
            scales = levels[self._scale_codes] * largest + self._mean
        values = (pairs[codes].reshape(-1, _BLOCK) * scales[:, None]).astype(self._dtype)
        return values.reshape(-1)[: math.prod(self.shape)].reshape(self.shape)
