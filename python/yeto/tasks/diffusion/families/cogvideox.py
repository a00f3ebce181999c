# SPDX-License-Identifier: Apache-2.0
"""CogVideoX and CogVideoX 1.5, which put frames before channels and predict v."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from yeto.tasks.diffusion.family import Batch, Family, Size, joined, renamed, to_pixels

if TYPE_CHECKING:
    from PIL.Image import Image
    from torch import Tensor


class CogVideoX(Family):
    pipeline = "CogVideoXPipeline"
    text_parameters = 4.8e9
    text_is_cast = True
    flow_matching = False
    timestep_sampling = "uniform"
    resolution = 576
    frames = 49
    fps = 8
    text_tokens = 226
    # Its makers use Diffusers' names. These are the names of ComfyUI's built-in model.
    original_names = renamed(
        "transformer_blocks",
        "blocks",
        {
            "attn1.to_q": "q",
            "attn1.to_k": "k",
            "attn1.to_v": "v",
            "attn1.to_out.0": "attn_out",
            "ff.net.0.proj": "ff_proj",
            "ff.net.2": "ff_out",
        },
    )

    @property
    def time_factor(self) -> int:
        return int(self.vae_config.get("temporal_compression_ratio", 4))

    @property
    def frame_multiple(self) -> int:
        return 2 * self.time_factor  # Its VAE works on pairs of latent frames.

    @property
    def fixed_size(self) -> Size | None:
        if not self.config.get("use_learned_positional_embeddings"):
            return None
        return self._trained_size

    @property
    def default_size(self) -> Size | None:
        return None if self.config.get("patch_size_t") else self._trained_size  # 1.5 takes any.

    @property
    def _trained_size(self) -> Size:
        width, height = self.config.get("sample_width", 90), self.config.get("sample_height", 60)
        frames = self.config.get("sample_frames", self.frames)
        return Size(self.vae_factor * width, self.vae_factor * height, frames)

    @property
    def _frames_per_token(self) -> int:
        return int(self.config.get("patch_size_t") or 1)

    def encode_text(self, pipe: Any, caption: str, device: Any) -> dict[str, Tensor]:
        return {"prompt_embeds": pipe.encode_prompt(caption, None, False, device=device)[0]}

    def normalize(self, vae: Any, latents: Tensor) -> Tensor:
        # Version 1.5 has tokens of two frames. Its pipeline then drops the first latent frame.
        missing = -latents.shape[2] % self._frames_per_token
        return joined(latents[:, :, :missing], latents, 2) * float(vae.config.scaling_factor)

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        frames, height, width = batch.noisy.shape[2:]
        rotary = None
        if self.config.get("use_rotary_positional_embeddings"):
            factor = pipe.vae_scale_factor_spatial
            rotary = pipe._prepare_rotary_positional_embeddings(
                height * factor, width * factor, frames, batch.noisy.device
            )
        return {
            "hidden_states": batch.noisy.transpose(1, 2),
            "timestep": batch.time,
            "encoder_hidden_states": batch.text["prompt_embeds"],
            "image_rotary_emb": rotary,
        }

    def prediction(self, pipe: Any, output: Any, batch: Batch) -> Tensor:
        return super().prediction(pipe, output.transpose(1, 2), batch)


class CogVideoXImageToVideo(CogVideoX):
    pipeline = "CogVideoXImageToVideoPipeline"
    takes = "first-frame"

    def encode_condition(self, pipe: Any, image: Image, size: Size) -> dict[str, Tensor]:
        import torch

        device, channels = pipe.vae.device, pipe.vae.config.latent_channels
        pixels = to_pixels([image], device)[:, :, 0]
        missing = -((size.frames - 1) // self.time_factor + 1) % self._frames_per_token
        shape = channels, size.frames + missing * self.time_factor, size.height, size.width
        generator = torch.Generator().manual_seed(0)
        _, latents = pipe.prepare_latents(pixels, 1, *shape, pixels.dtype, device, generator)
        return {"latents": latents}

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        out = super().arguments(pipe, batch)
        out["hidden_states"] = joined(out["hidden_states"], batch.condition["latents"], 2)
        if self.config.get("ofs_embed_dim") is not None:
            out["ofs"] = batch.noisy.new_full((1,), 2.0)
        return out
