# SPDX-License-Identifier: Apache-2.0
"""Flux.2 dev and klein."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from yeto.media.images import MediaError
from yeto.tasks.diffusion.families.flux import DOUBLE_ATTENTION, pack, with_norm_scale
from yeto.tasks.diffusion.family import (
    Batch,
    DynamicShift,
    Family,
    Size,
    joined,
    per_channel,
    renamed,
)

if TYPE_CHECKING:
    from PIL.Image import Image
    from torch import Tensor

# The pipeline's limits for a reference image.
_AREA_MAX, _SIDE_MIN, _ASPECT_MAX = 1024 * 1024, 64, 8


def _within_limits(width: int, height: int) -> Size:
    """Shrunk as by the pipeline, or enlarged if the pipeline would refuse it as too small."""
    if width * height > _AREA_MAX:
        scale = math.sqrt(_AREA_MAX / (width * height))
        return Size(int(width * scale), int(height * scale))
    scale = max(1, _SIDE_MIN / min(width, height))
    return Size(round(width * scale), round(height * scale))


class Flux2(Family):
    """Its latents hold the channels of 2 x 2 squares, because the VAE's statistics are of those."""

    pipeline = "Flux2Pipeline"
    training_shift = DynamicShift()  # As in musubi-tuner and OneTrainer.
    text_parameters = 24e9
    text_width = 15360
    takes = "optional-control"
    controls_max = 10
    aligns_controls = False
    original_names = renamed(
        "transformer_blocks",
        "double_blocks",
        {
            **DOUBLE_ATTENTION,
            "ff.linear_in": "img_mlp.0",
            "ff.linear_out": "img_mlp.2",
            "ff_context.linear_in": "txt_mlp.0",
            "ff_context.linear_out": "txt_mlp.2",
        },
    ) | renamed(
        "single_transformer_blocks",
        "single_blocks",
        {"attn.to_qkv_mlp_proj": "linear1", "attn.to_out": "linear2"},
    )

    def checkpoint_name(self, name: str) -> str:
        return with_norm_scale(name)

    @property
    def takes_negative_prompt(self) -> bool:
        return False

    def control_size(self, original: Size, target: Size) -> Size:
        scaled, step = _within_limits(original.width, original.height), self.size_multiple
        sides = scaled.width // step * step, scaled.height // step * step
        if max(sides) > _ASPECT_MAX * min(sides):
            what = f"a control image of {original} is too narrow: Flux.2 takes {_ASPECT_MAX}:1"
            raise MediaError("control", what + " at most")
        return Size(*sides)

    def resize_control(self, image: Image, size: Size) -> Image:
        scaled = super().resize_control(image, _within_limits(*image.size))
        left, top = (scaled.width - size.width) // 2, (scaled.height - size.height) // 2
        return scaled.crop((left, top, left + size.width, top + size.height))

    def encode_text(self, pipe: Any, caption: str, device: Any) -> dict[str, Tensor]:
        return {"prompt_embeds": pipe.encode_prompt(caption, device)[0]}

    def normalize(self, vae: Any, latents: Tensor) -> Tensor:
        count, channels, _, height, width = latents.shape
        squares = pack(latents).transpose(1, 2).reshape(count, 4 * channels, 1, height // 2, -1)
        deviation = (vae.bn.running_var + vae.config.batch_norm_eps).sqrt()
        centered = squares - per_channel(squares, vae.bn.running_mean)
        return centered / per_channel(squares, deviation)

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        latents, text = batch.noisy[:, :, 0], batch.text["prompt_embeds"]
        tokens, ids = pipe._pack_latents(latents), pipe._prepare_latent_ids(latents)
        if batch.condition:
            controls = [batch.condition[name][:, :, 0] for name in sorted(batch.condition)]
            for control in controls:
                tokens = joined(tokens, pipe._pack_latents(control), 1)
            control_ids = pipe._prepare_image_ids([control[:1] for control in controls])
            ids = joined(ids, control_ids.expand(len(ids), -1, -1), 1)
        return {
            "hidden_states": tokens,
            "timestep": batch.time / 1000,
            "guidance": batch.guidance,
            "encoder_hidden_states": text,
            "txt_ids": pipe._prepare_text_ids(text).to(text.device),
            "img_ids": ids.to(text.device),
        }

    def prediction(self, pipe: Any, output: Any, batch: Batch) -> Tensor:
        own = output[:, : batch.noisy[0, 0].numel()]
        return super().prediction(pipe, own.transpose(1, 2), batch)


class Flux2Klein(Flux2):
    pipeline = "Flux2KleinPipeline"
    text_parameters = 8.2e9
    text_width = 12288

    @property
    def takes_negative_prompt(self) -> bool:
        return not self.index.get("is_distilled")

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        return super().arguments(pipe, batch) | {"guidance": None}
