# SPDX-License-Identifier: Apache-2.0
"""LTX-Video, whose one model does text-to-video and image-to-video."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from yeto.tasks.diffusion.family import (
    Batch,
    DynamicShift,
    Family,
    Size,
    per_channel,
    time_per_token,
)

if TYPE_CHECKING:
    from torch import Tensor


class Ltx(Family):
    pipeline = "LTXPipeline"
    training_shift = DynamicShift((1024, 4096), (0.95, 2.05))  # As in its makers' trainer.
    text_parameters = 4.8e9
    text_is_cast = True
    resolution = 512
    frames = 49
    fps = 25
    text_tokens = 128

    @property
    def vae_factor(self) -> int:
        return self._compression("spatial_compression_ratio", self.vae_config.get("patch_size", 4))

    @property
    def time_factor(self) -> int:
        first = self.vae_config.get("patch_size_t", 1)
        return self._compression("temporal_compression_ratio", first)

    @property
    def patch(self) -> int:
        return self.vae_factor

    def _compression(self, name: str, first: int) -> int:
        halvings = sum(self.vae_config.get("spatio_temporal_scaling", [3]))
        return int(self.vae_config.get(name) or first << halvings)

    def image_to_video(self) -> Family | None:
        return LtxImageToVideo(self.configs)

    def encode_text(self, pipe: Any, caption: str, device: Any) -> dict[str, Tensor]:
        text, mask, _, _ = pipe.encode_prompt(caption, None, False, device=device)
        return {"prompt_embeds": text, "prompt_attention_mask": mask}

    def normalize(self, vae: Any, latents: Tensor) -> Tensor:
        centered = latents - per_channel(latents, vae.latents_mean)
        return centered * float(vae.config.scaling_factor) / per_channel(latents, vae.latents_std)

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        frames, height, width = batch.noisy.shape[2:]
        scale = self.time_factor / batch.fps, self.vae_factor, self.vae_factor
        return {
            "hidden_states": batch.noisy.flatten(2).transpose(1, 2),
            "timestep": time_per_token(batch, True, 1) if self.keeps_first_frame else batch.time,
            "encoder_hidden_states": batch.text["prompt_embeds"],
            "encoder_attention_mask": batch.text["prompt_attention_mask"],
            "num_frames": frames,
            "height": height,
            "width": width,
            "rope_interpolation_scale": scale,
        }

    def prediction(self, pipe: Any, output: Any, batch: Batch) -> Tensor:
        return super().prediction(pipe, output.transpose(1, 2), batch)

    def sampling_arguments(self, size: Size, fps: float) -> dict[str, Any]:
        return super().sampling_arguments(size, fps) | {"frame_rate": fps}


class LtxImageToVideo(Ltx):
    pipeline = "LTXImageToVideoPipeline"
    takes = "first-frame"

    @property
    def keeps_first_frame(self) -> bool:
        return True
