# SPDX-License-Identifier: Apache-2.0
"""Qwen-Image, whose VAE is that of a video model."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from yeto.tasks.diffusion.families.flux import pack, unpack
from yeto.tasks.diffusion.family import Batch, Family

if TYPE_CHECKING:
    from torch import Tensor


class QwenImage(Family):
    pipeline = "QwenImagePipeline"
    training_shift = 2.2  # As in DiffSynth-Studio and musubi-tuner.
    text_parameters = 8.3e9
    text_width = 3584
    guidance_name = "true_cfg_scale"

    @property
    def vae_factor(self) -> int:
        return 1 << len(self.vae_config.get("temperal_downsample", range(3)))

    def encode_text(self, pipe: Any, caption: str, device: Any) -> dict[str, Tensor]:
        return {"prompt_embeds": pipe.encode_prompt(caption, device, max_sequence_length=512)[0]}

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        count, _, _, height, width = batch.noisy.shape
        return {
            "hidden_states": pack(batch.noisy),
            "timestep": batch.time / 1000,
            "guidance": batch.guidance if self.config.get("guidance_embeds") else None,
            "encoder_hidden_states": batch.text["prompt_embeds"],
            "img_shapes": [[(1, height // 2, width // 2)]] * count,
        }

    def prediction(self, pipe: Any, output: Any, batch: Batch) -> Tensor:
        return unpack(output, batch.noisy)
