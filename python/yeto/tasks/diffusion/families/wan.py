# SPDX-License-Identifier: Apache-2.0
"""Wan 2.1 and 2.2. The large 2.2 models have one denoiser for high noise and one for low noise."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from yeto.tasks.diffusion.family import (
    Batch,
    Family,
    Size,
    joined,
    renamed,
    time_per_token,
    to_pixels,
)

if TYPE_CHECKING:
    from PIL.Image import Image
    from torch import Tensor


_ATTENTION = {"to_q": "q", "to_k": "k", "to_v": "v", "to_out.0": "o"}


class Wan(Family):
    pipeline = "WanPipeline"
    training_shift = 3.0  # As in musubi-tuner.
    text_parameters = 5.7e9
    text_is_cast = True
    resolution = 512
    frames = 33
    fps = 16
    original_names = renamed(
        "blocks",
        "blocks",
        {
            **{f"attn1.{ours}": f"self_attn.{theirs}" for ours, theirs in _ATTENTION.items()},
            **{f"attn2.{ours}": f"cross_attn.{theirs}" for ours, theirs in _ATTENTION.items()},
            "attn2.add_k_proj": "cross_attn.k_img",
            "attn2.add_v_proj": "cross_attn.v_img",
            "ffn.net.0.proj": "ffn.0",
            "ffn.net.2": "ffn.2",
        },
    )

    @property
    def vae_factor(self) -> int:
        return int(self.vae_config.get("scale_factor_spatial") or 8)

    @property
    def time_factor(self) -> int:
        return int(self.vae_config.get("scale_factor_temporal") or 4)

    def image_to_video(self) -> Family | None:
        if self.index.get("expand_timesteps"):
            return WanImageToVideo(self.configs)
        return super().image_to_video()

    def encode_text(self, pipe: Any, caption: str, device: Any) -> dict[str, Tensor]:
        # The default of encode_prompt is 226, but the pipeline samples with 512.
        text, _ = pipe.encode_prompt(caption, None, False, max_sequence_length=512, device=device)
        return {"prompt_embeds": text}

    def denoiser_at(self, time: float) -> str:
        return self.denoisers[0 if time >= 1000 * (self.index.get("boundary_ratio") or 0) else -1]

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        time = batch.time
        if self.index.get("expand_timesteps"):
            time = time_per_token(batch, self.keeps_first_frame, patch=2)
        return {
            "hidden_states": batch.noisy,
            "timestep": time,
            "encoder_hidden_states": batch.text["prompt_embeds"],
        }


class WanImageToVideo(Wan):
    pipeline = "WanImageToVideoPipeline"
    takes = "first-frame"

    @property
    def keeps_first_frame(self) -> bool:
        return bool(self.index.get("expand_timesteps"))

    def encode_condition(self, pipe: Any, image: Image, size: Size) -> dict[str, Tensor]:
        import torch

        device, channels = pipe.vae.device, pipe.vae.config.z_dim
        pixels = to_pixels([image], device)[:, :, 0]
        shape = channels, size.height, size.width, size.frames
        made = pipe.prepare_latents(pixels, 1, *shape, pixels.dtype, device, torch.Generator())
        out = {"latents": made[1]}
        if self.config.get("image_dim") is not None:
            out["image_embeds"] = pipe.encode_image(image, device)
        return out

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        out = super().arguments(pipe, batch)
        if batch.condition:
            out["hidden_states"] = joined(batch.noisy, batch.condition["latents"], 1)
            out["encoder_hidden_states_image"] = batch.condition.get("image_embeds")
        return out
