# SPDX-License-Identifier: Apache-2.0
"""HunyuanVideo, which takes its guidance value times 1000."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from yeto.tasks.diffusion.families.flux import Flux
from yeto.tasks.diffusion.family import Batch, Family

if TYPE_CHECKING:
    from torch import Tensor

# ComfyUI gives this model the names of Flux, also in the checkpoints that it publishes.
_FROM_COMFY = {
    r"mlp\.0\b": "mlp.fc1",
    r"mlp\.2\b": "mlp.fc2",
    r"(t_embedder|time_in|guidance_in)\.(in_layer|mlp\.fc1)": r"\1.mlp.0",
    r"(t_embedder|time_in|guidance_in)\.(out_layer|mlp\.fc2)": r"\1.mlp.2",
    r"c_embedder\.in_layer": "c_embedder.linear_1",
    r"c_embedder\.out_layer": "c_embedder.linear_2",
    r"norm\.([qk])(uery|ey)_norm\.\w+": r"\1_norm.weight",
    r"_attn\.": "_attn_",
    r"\.lin\b": ".linear",
}


def _makers_name(name: str) -> str:
    for pattern, replacement in _FROM_COMFY.items():
        name = re.sub(pattern, replacement, name)
    return name


class HunyuanVideo(Family):
    pipeline = "HunyuanVideoPipeline"
    training_shift = 7.0  # As in its makers' LoRA trainer, and in musubi-tuner.
    text_parameters = 7.6e9
    text_is_cast = True
    resolution = 512
    frames = 33
    fps = 24
    text_tokens = 256
    blocks = r"^\w*transformer_blocks\.\d+\."
    comfy_names = Flux.original_names
    original_names = {ours: _makers_name(name) for ours, name in comfy_names.items()}

    def checkpoint_name(self, name: str) -> str:
        return _makers_name(name)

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
