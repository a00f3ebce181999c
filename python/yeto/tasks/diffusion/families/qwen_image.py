# SPDX-License-Identifier: Apache-2.0
"""Qwen-Image, whose VAE is that of a video model, and the two pipelines of Qwen-Image-Edit."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, ClassVar

from yeto.media.images import MediaError
from yeto.tasks.diffusion.families.flux import pack, unpack
from yeto.tasks.diffusion.family import Batch, DynamicShift, Family, Size, joined

if TYPE_CHECKING:
    from PIL.Image import Image
    from torch import Tensor

_ASPECT_MAX = 100  # The text encoder refuses a reference that is rounded to more than 200:1.


class QwenImage(Family):
    pipeline = "QwenImagePipeline"
    training_shift: ClassVar[float | DynamicShift] = 2.2  # As in DiffSynth-Studio and musubi-tuner.
    text_parameters = 8.3e9
    text_width = 3584
    guidance_name = "true_cfg_scale"

    @property
    def vae_factor(self) -> int:
        return 1 << len(self.vae_config.get("temperal_downsample", range(3)))

    def encode_text(self, pipe: Any, caption: str, device: Any) -> dict[str, Tensor]:
        return {"prompt_embeds": pipe.encode_prompt(caption, device, max_sequence_length=512)[0]}

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        tokens, controls = pack(batch.noisy), [one for _, one in sorted(batch.condition.items())]
        for control in controls:
            tokens = joined(tokens, pack(control), 1)
        shapes = [(1, one.shape[3] // 2, one.shape[4] // 2) for one in (batch.noisy, *controls)]
        return {
            "hidden_states": tokens,
            "timestep": batch.time / 1000,
            "guidance": batch.guidance if self.config.get("guidance_embeds") else None,
            "encoder_hidden_states": batch.text["prompt_embeds"],
            "img_shapes": [shapes] * len(tokens),
        }

    def prediction(self, pipe: Any, output: Any, batch: Batch) -> Tensor:
        return unpack(output, batch.noisy)


def _with_area(original: Size, side: int) -> Size:
    """About `side` squared pixels in the original's shape, rounded as the pipelines do."""
    ratio = original.width / original.height
    width = math.sqrt(side * side * ratio)
    return Size(round(width / 32) * 32, round(width / ratio / 32) * 32)


def _mark_image_tokens(encoder: Any, _args: Any, kwargs: dict[str, Any]) -> None:
    """Diffusers leaves this argument out. Without it, the encoder gives an image's tokens the
    positions of one line of text, instead of the rows and columns that it was trained with."""
    is_image = kwargs["input_ids"] == encoder.config.image_token_id
    kwargs.setdefault("mm_token_type_ids", is_image.int())


class QwenImageEdit(QwenImage):
    """Its VAE and its text encoder both get the reference at one megapixel."""

    pipeline = "QwenImageEditPipeline"
    takes = "control"
    aligns_controls = False
    text_sees_controls = True
    text_tokens = 1536  # The reference has about 1,370.
    tokenizer = ""  # The pipeline cuts no caption.
    _seen_side = 1024

    def control_size(self, original: Size, target: Size) -> Size:
        sides = original.width, original.height
        if max(sides) > _ASPECT_MAX * min(sides):
            what = f"a control image of {original} is too narrow: the limit is {_ASPECT_MAX}:1"
            raise MediaError("control", what)
        return _with_area(original, 1024)

    def resize_control(self, image: Image, size: Size) -> Image:
        return image  # The pipeline would give a resized reference yet another size.

    def _resized(self, image: Image, side: int) -> Image:
        return super().resize_control(image, _with_area(Size(*image.size), side))

    def encode_condition(self, pipe: Any, image: Image, size: Size) -> dict[str, Tensor]:
        return super().encode_condition(pipe, self._resized(image, 1024), size)

    def encode_text_with_images(
        self, pipe: Any, caption: str, images: list[Image], device: Any
    ) -> dict[str, Tensor]:
        seen = [self._resized(image, self._seen_side) for image in images]
        with pipe.text_encoder.register_forward_pre_hook(_mark_image_tokens, with_kwargs=True):
            return {"prompt_embeds": pipe.encode_prompt(caption, seen, device)[0]}


class QwenImageEditPlus(QwenImageEdit):
    """Versions 2509 and 2511, whose text encoder sees a small copy of each reference."""

    pipeline = "QwenImageEditPlusPipeline"
    controls_max = 10
    text_tokens = 768  # Each reference has about 200.
    _seen_side = 384
