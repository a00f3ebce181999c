# SPDX-License-Identifier: Apache-2.0
"""Finds what an image loses when it becomes one frame of 8-bit sRGB on a white background."""

from typing import NamedTuple

import numpy as np
from PIL import Image

_VISIBLE_LEVELS = 16  # Of 256. A smaller contrast counts as none.
_DARK_LEVEL = 64  # 14-bit values in a 16-bit file are at most this bright.
_CLIPPED_SHARE = 0.01
_HIDDEN_SHARE = 0.9


class Losses(NamedTuple):
    """Each is empty, or continues a sentence that begins with "the image"."""

    always: str
    on_white: str  # Only if its transparent areas are made white.


def white_value(image: Image.Image) -> int:
    """Of a grayscale image with more than 8 bits."""
    return 1 if image.mode == "F" else 65535


def in_frames(stored: Image.Image) -> str:
    # The other frames of a camera's MPO file are previews and depth maps.
    if getattr(stored, "is_animated", False) and stored.format != "MPO":
        return "has several pages or frames, and only one is used; save each as its own file"
    return ""


def in_values(image: Image.Image, has_16_bits: bool) -> str:
    if image.mode.startswith(("I", "F")):
        return _in_gray_values(image)
    if has_16_bits and np.asarray(image.convert("RGB")).max() <= _DARK_LEVEL:
        return "has 16-bit colors that become nearly black; rescale it to 8 bits per channel"
    return ""


def _in_gray_values(image: Image.Image) -> str:
    white = white_value(image)
    values = np.asarray(image, np.float32)
    margin = white * _VISIBLE_LEVELS / 255
    inside = (values >= -margin) & (values <= white + margin)  # False for NaN.
    if inside.mean() < 1 - _CLIPPED_SHARE:
        fault = f"has values outside 0 to {white:,}, which become black or white"
    else:
        low, high = values[inside].min(), values[inside].max()
        if high - low >= margin and high > white * _DARK_LEVEL / 255:
            return ""
        if low == high and inside.all():  # The file itself is blank.
            return ""
        fault = f"uses little of the range 0 to {white:,}, and becomes dark or blank"
    return f"{fault}; rescale it to 8 bits"


def on_white(image: Image.Image, converted: Image.Image) -> str:
    """`Losses.on_white` of an image and its conversion."""
    if not image.has_transparency_data:
        return ""
    alpha = np.asarray(image.convert("RGBA").getchannel("A"))
    if alpha.min() == 255:
        return ""
    red, green, blue = map(np.asarray, converted.split())
    is_white = np.minimum(np.minimum(red, green), blue) > 255 - _VISIBLE_LEVELS
    drawn = alpha >= _VISIBLE_LEVELS
    # A white page with transparent corners is mostly white too, but loses nothing.
    is_cutout = 0 < drawn.mean() < 0.5
    if is_white.all() or (is_cutout and is_white[drawn].mean() > _HIDDEN_SHARE):
        return "becomes blank when its transparent areas are made white; give it a background"
    return ""
