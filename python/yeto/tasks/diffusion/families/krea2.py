# SPDX-License-Identifier: Apache-2.0
"""Krea 2, which has Qwen-Image's VAE and reads twelve layers of its text encoder."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from yeto.tasks.diffusion.families.flux import pack
from yeto.tasks.diffusion.families.qwen_image import QwenImage
from yeto.tasks.diffusion.family import Batch, DynamicShift, joined, renamed

if TYPE_CHECKING:
    from torch import Tensor

_LAYERS = {
    "attn.to_q": "attn.wq",
    "attn.to_k": "attn.wk",
    "attn.to_v": "attn.wv",
    "attn.to_gate": "attn.gate",
    "attn.to_out.0": "attn.wo",
    "ff.gate": "mlp.gate",
    "ff.up": "mlp.up",
    "ff.down": "mlp.down",
}


class Krea2(QwenImage):
    pipeline = "Krea2Pipeline"
    training_shift = DynamicShift((256, 6400))  # As in musubi-tuner.
    text_parameters = 4.4e9
    text_width = 12 * 2560
    guidance_name = "guidance_scale"
    no_guidance = 0
    blocks = r"(^|\.)(transformer|layerwise|refiner)_blocks\.\d+\."
    original_names = {
        **renamed("transformer_blocks", "blocks", _LAYERS),
        **renamed("text_fusion.layerwise_blocks", "txtfusion.layerwise_blocks", _LAYERS),
        **renamed("text_fusion.refiner_blocks", "txtfusion.refiner_blocks", _LAYERS),
        "text_fusion.projector": "txtfusion.projector",
        "img_in": "first",
        "time_embed.linear_1": "tmlp.0",
        "time_embed.linear_2": "tmlp.2",
        "time_mod_proj": "tproj.1",
        "txt_in.linear_1": "txtmlp.1",
        "txt_in.linear_2": "txtmlp.3",
        "final_layer.linear": "last.linear",
    }

    def encode_text(self, pipe: Any, caption: str, device: Any) -> dict[str, Tensor]:
        """Without the padding, which would make each caption 31 MB. The denoiser masks it out, and
        gives all text tokens the same position."""
        text, mask = pipe.encode_prompt(caption, device)
        return {"prompt_embeds": text[:, mask[0]], "prompt_embeds_mask": mask[:, mask[0]]}

    def text_argument(self, embedding: Tensor) -> Tensor:
        """Padded again, because the pipeline needs one length for a prompt and its negative."""
        count, tokens, *rest = embedding.shape
        return joined(embedding, embedding.new_zeros(count, self.text_tokens - tokens, *rest), 1)

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        text, (height, width) = batch.text["prompt_embeds"], batch.noisy.shape[3:]
        positions = pipe.prepare_position_ids(text.shape[1], height // 2, width // 2, text.device)
        return {
            "hidden_states": pack(batch.noisy),
            "timestep": batch.time / 1000,
            "encoder_hidden_states": text,
            "position_ids": positions,
        }
