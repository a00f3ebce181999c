# SPDX-License-Identifier: Apache-2.0
"""Flux.1, and Kontext, which edits a control image."""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING, Any

from yeto.tasks.diffusion.family import Batch, DynamicShift, Family, Size, joined, renamed

if TYPE_CHECKING:
    from torch import Tensor


DOUBLE_ATTENTION = {
    "attn.to_q attn.to_k attn.to_v": "img_attn.qkv",
    "attn.to_out.0": "img_attn.proj",
    "attn.add_q_proj attn.add_k_proj attn.add_v_proj": "txt_attn.qkv",
    "attn.to_add_out": "txt_attn.proj",
}
SINGLE_NAMES = renamed(
    "single_transformer_blocks",
    "single_blocks",
    {
        "attn.to_q attn.to_k attn.to_v proj_mlp": "linear1",
        "proj_out": "linear2",
        "norm.linear": "modulation.lin",
    },
)
# The sizes that Kontext was trained on, which each have an upright form too.
_KONTEXT_WIDTHS = (1024, 1104, 1184, 1248, 1328, 1392, 1456, 1504, 1568)
_KONTEXT_HEIGHTS = (1024, 944, 880, 832, 800, 752, 720, 688, 672)


def with_norm_scale(name: str) -> str:
    """ComfyUI saves the `scale` of these norms as `weight`."""
    return re.sub(r"(query|key)_norm\.weight$", r"\1_norm.scale", name)


def pack(latents: Tensor) -> Tensor:
    """One token for each square of 2 x 2 latents."""
    count, channels, _, height, width = latents.shape
    squares = latents.reshape(count, channels, height // 2, 2, width // 2, 2)
    return squares.permute(0, 2, 4, 1, 3, 5).reshape(count, -1, 4 * channels)


def unpack(tokens: Tensor, like: Tensor) -> Tensor:
    """The reverse of `pack`. Tokens of a control image, which come last, are left out."""
    count, channels, _, height, width = like.shape
    squares = tokens[:, : height * width // 4].reshape(count, height // 2, -1, channels, 2, 2)
    return squares.permute(0, 3, 1, 4, 2, 5).reshape(like.shape)


class Flux(Family):
    pipeline = "FluxPipeline"
    training_shift = DynamicShift()  # As in musubi-tuner, OneTrainer and diffusion-pipe.
    text_parameters = 4.9e9
    tokenizer = "tokenizer_2"
    export_styles = {
        **Family.export_styles,
        "comfy": ("diffusion_model.", "lora_down", "lora_up"),
    }
    delivered_style = "diffusers"  # ComfyUI loads it whole, and fusing nearly doubles a file.
    original_names = SINGLE_NAMES | renamed(
        "transformer_blocks",
        "double_blocks",
        {
            **DOUBLE_ATTENTION,
            "ff.net.0.proj": "img_mlp.0",
            "ff.net.2": "img_mlp.2",
            "ff_context.net.0.proj": "txt_mlp.0",
            "ff_context.net.2": "txt_mlp.2",
            "norm1.linear": "img_mod.lin",
            "norm1_context.linear": "txt_mod.lin",
        },
    )

    def checkpoint_name(self, name: str) -> str:
        return with_norm_scale(name)

    @property
    def is_step_distilled(self) -> bool:
        return not self.config.get("guidance_embeds")  # Only schnell takes no guidance.

    @property
    def takes_negative_prompt(self) -> bool:
        return False

    def encode_text(self, pipe: Any, caption: str, device: Any) -> dict[str, Tensor]:
        text, pooled, _ = pipe.encode_prompt(caption, device=device)
        return {"prompt_embeds": text, "pooled_prompt_embeds": pooled}

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        noisy, text = batch.noisy, batch.text["prompt_embeds"]
        rows, columns = noisy.shape[-2] // 2, noisy.shape[-1] // 2
        tokens = pack(noisy)
        ids = pipe._prepare_latent_image_ids(1, rows, columns, noisy.device, noisy.dtype)
        if batch.condition:
            control = batch.condition["latents"]
            rows, columns = control.shape[-2] // 2, control.shape[-1] // 2
            own = pipe._prepare_latent_image_ids(1, rows, columns, noisy.device, noisy.dtype)
            tokens = joined(tokens, pack(control), 1)
            ids = joined(ids, own + own.new_tensor([1, 0, 0]), 0)
        return {
            "hidden_states": tokens,
            "timestep": batch.time / 1000,
            "guidance": batch.guidance if self.config.get("guidance_embeds") else None,
            "encoder_hidden_states": text,
            "pooled_projections": batch.text["pooled_prompt_embeds"],
            "txt_ids": text.new_zeros(text.shape[1], 3),
            "img_ids": ids,
        }

    def prediction(self, pipe: Any, output: Any, batch: Batch) -> Tensor:
        return unpack(output, batch.noisy)


class FluxKontext(Flux):
    pipeline = "FluxKontextPipeline"
    takes = "control"
    aligns_controls = False

    def control_size(self, original: Size, target: Size) -> Size:
        """The pipeline's choice for a target of one megapixel. It shrinks with a smaller target."""
        step = self.size_multiple
        aspect = max(1, original.width // step) / max(1, original.height // step)
        wide = list(zip(_KONTEXT_WIDTHS, _KONTEXT_HEIGHTS, strict=True))
        shapes = sorted(wide + [(short, long) for long, short in wide])
        shape = min(shapes, key=lambda one: abs(aspect - one[0] / one[1]))
        megapixels = target.width * target.height / 1024**2
        scale = 1 if megapixels > 0.9 else math.sqrt(megapixels)  # Buckets have a little less.
        return Size(*(max(1, round(side * scale / step)) * step for side in shape))

    def sampling_arguments(self, size: Size, fps: float) -> dict[str, Any]:
        # Otherwise the pipeline scales both images to about one megapixel.
        fixed = {"max_area": size.width * size.height, "_auto_resize": False}
        return super().sampling_arguments(size, fps) | fixed
