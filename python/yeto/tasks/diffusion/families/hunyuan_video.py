# SPDX-License-Identifier: Apache-2.0
"""HunyuanVideo, which takes its guidance value times 1000."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from yeto.tasks.diffusion.families.flux import DOUBLE_ATTENTION, SINGLE_NAMES
from yeto.tasks.diffusion.family import Batch, Family, renamed

if TYPE_CHECKING:
    from torch import Tensor


class HunyuanVideo(Family):
    pipeline = "HunyuanVideoPipeline"
    resolution = 512
    frames = 33
    fps = 24
    text_tokens = 256
    blocks = r"^\w*transformer_blocks\.\d+\."
    original_names = SINGLE_NAMES | renamed(
        "transformer_blocks",
        "double_blocks",
        {
            **{ours: theirs.replace(".", "_") for ours, theirs in DOUBLE_ATTENTION.items()},
            "ff.net.0.proj": "img_mlp.fc1",
            "ff.net.2": "img_mlp.fc2",
            "ff_context.net.0.proj": "txt_mlp.fc1",
            "ff_context.net.2": "txt_mlp.fc2",
        },
    )

    @property
    def vae_factor(self) -> int:
        return int(self.vae_config.get("spatial_compression_ratio", 8))

    @property
    def time_factor(self) -> int:
        return int(self.vae_config.get("temporal_compression_ratio", 4))

    @property
    def takes_negative_prompt(self) -> bool:
        return False

    def encode_text(self, pipe: Any, caption: str, device: Any) -> dict[str, Tensor]:
        text, pooled, mask = pipe.encode_prompt(caption, device=device)
        return {
            "prompt_embeds": text,
            "pooled_prompt_embeds": pooled,
            "prompt_attention_mask": mask,
        }

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        dtype = batch.noisy.dtype
        return {
            "hidden_states": batch.noisy,
            "timestep": batch.time,
            "guidance": batch.guidance.to(dtype) * 1000,
            "encoder_hidden_states": batch.text["prompt_embeds"],
            "encoder_attention_mask": batch.text["prompt_attention_mask"].to(dtype),
            "pooled_projections": batch.text["pooled_prompt_embeds"],
        }
