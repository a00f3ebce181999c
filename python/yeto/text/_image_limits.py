# SPDX-License-Identifier: Apache-2.0
"""The flags that decide an image's size, and the resizing that precedes the model's processor."""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

Size = tuple[int, int]  # Width and height in pixels.

# LLaMA-Factory's default `image_min_pixels`, and its fixed rules for Qwen.
_MIN_PIXELS = 32 * 32
_QWEN_MIN_SIDE = 28
_QWEN_MAX_RATIO = 200
_QWEN_REDUCED_RATIO = 180


class ImageLimits(NamedTuple):
    """The values of the flags with these names."""

    image_max_tokens: int | None = None
    image_max_pixels: int | None = None
    conventions: str | None = None

    @classmethod
    def of(cls, flags: Mapping[str, Any]) -> "ImageLimits":
        """From a recipe, whose numbers may be strings."""
        tokens = int(flags.get("image_max_tokens") or 0)
        pixels = int(flags.get("image_max_pixels") or 0)
        return cls(tokens or None, pixels or None, flags.get("conventions") or None)

    @property
    def is_default(self) -> bool:
        """Whether Yeto's own limit on tokens applies."""
        return not any(self)

    @property
    def follows_llama_factory(self) -> bool:
        return self.conventions == "llama-factory"

    def resize_steps(self, size: Size, is_qwen: bool) -> list[Size]:
        """`size`, and those that the image is resized to in turn, rounded as in LLaMA-Factory."""
        steps = [size]
        if self.image_max_pixels and math.prod(size) > self.image_max_pixels:
            steps.append(_with_area(size, self.image_max_pixels))
        if not self.follows_llama_factory:
            return steps
        if math.prod(steps[-1]) < _MIN_PIXELS:
            steps.append(_with_area(steps[-1], _MIN_PIXELS))
        if is_qwen:
            width, height = (max(side, _QWEN_MIN_SIDE) for side in steps[-1])
            steps.append((width, height))
            if max(width, height) > _QWEN_MAX_RATIO * min(width, height):
                longest = _QWEN_REDUCED_RATIO * min(width, height)
                steps.append((min(width, longest), min(height, longest)))
        return steps


def _with_area(size: Size, pixels: int) -> Size:
    scale = math.sqrt(pixels / math.prod(size))
    return max(1, int(size[0] * scale)), max(1, int(size[1] * scale))
