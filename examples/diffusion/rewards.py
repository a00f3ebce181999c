# SPDX-License-Identifier: Apache-2.0
"""Rewards for `yeto launch --training-mode rl --model-kind diffusion`."""

import io

import numpy as np
from PIL.Image import Image


def small_file(image: Image) -> float:
    """Higher for an image that JPEG compresses well. It works with any model."""
    file = io.BytesIO()
    image.save(file, "JPEG", quality=95)
    return -file.tell() / (image.width * image.height)


def to_the_right(image: Image) -> float:
    """Where the colored pixels are, from 0 at the left edge to 1 at the right. It is meant for the
    model of `make demo-diffusion`, which draws a colored shape on gray."""
    is_colored = np.ptp(np.asarray(image) / 255, axis=2) > 0.3
    return float((is_colored * np.linspace(0, 1, image.width)).sum() / max(30, is_colored.sum()))
