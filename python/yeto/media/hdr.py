# SPDX-License-Identifier: Apache-2.0
"""Tone-maps HDR pictures to SDR in BT.709. The curves are those of ITU-R BT.2100."""

from typing import Any

import numpy as np
from PIL import Image

PQ, HLG = 16, 18  # Transfer characteristics, as ITU-T H.273 numbers them.
_WHITE_NITS = 203  # The reference white of ITU-R BT.2408.
_KNEE = 0.8  # Light above this share of white is compressed, so that highlights are not clipped.
_LUMINANCE = np.array([0.2627, 0.6780, 0.0593], np.float32)
_FROM_BT2020 = [[1.6605, -0.5876, -0.0728], [-0.1246, 1.1329, -0.0083], [-0.0182, -0.1006, 1.1187]]
_FROM_P3 = [[1.2249, -0.2249, 0], [-0.0421, 1.0421, 0], [-0.0196, -0.0786, 1.0983]]
_TO_BT709: dict[int, Any] = {1: np.eye(3), 12: _FROM_P3}  # By H.273's number of the primaries.


def tone_mapped(signal: Any, transfer: int, primaries: int) -> Image.Image:
    """`signal` is a float32 array (height, width, RGB) with values from 0 to 1."""
    if transfer == PQ:
        root = signal ** (1 / 78.84375)
        ratio = np.maximum(root - 0.8359375, 0) / (18.8515625 - 18.6875 * root)
        nits = 10000 * ratio ** (1 / 0.1593017578125)
    else:  # As a display of 1000 nits shows it.
        upper = (np.exp((signal - 0.55991073) / 0.17883277) + 0.28466892) / 12
        scene = np.where(signal <= 0.5, signal**2 / 3, upper)
        nits = 1000 * scene * (scene @ _LUMINANCE)[..., None] ** 0.2
    matrix = np.array(_TO_BT709.get(primaries, _FROM_BT2020), np.float32)
    light = np.maximum(nits @ matrix.T / _WHITE_NITS, 0)
    excess = np.maximum(light.max(-1, keepdims=True) - _KNEE, 0)
    light *= (_KNEE + (1 - _KNEE) * excess / (excess + 1 - _KNEE)) / (_KNEE + excess)
    return Image.fromarray((255 * light ** (1 / 2.4)).round().astype(np.uint8))  # BT.1886
