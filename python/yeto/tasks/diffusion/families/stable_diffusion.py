# SPDX-License-Identifier: Apache-2.0
"""Stable Diffusion 1.5 and 2, XL, and 3."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from yeto.tasks.diffusion.family import Batch, Family, joined, renamed

if TYPE_CHECKING:
    from torch import Tensor


_KOHYA = Family.export_styles["kohya"]


class StableDiffusion(Family):
    pipeline = "StableDiffusionPipeline"
    text_parameters = 0.12e9
    text_is_cast = True
    text_width = 768
    denoiser = "unet"
    flow_matching = False
    timestep_sampling = "uniform"
    resolution = 512
    text_tokens = 77
    export_styles = {"comfy": _KOHYA, "kohya": _KOHYA}

    @property
    def trained_resolution(self) -> int:
        side = self.config.get("sample_size")  # Early SD 1 models state half of theirs.
        return max(self.resolution, side * self.vae_factor if isinstance(side, int) else 0)

    @property
    def size_multiple(self) -> int:
        levels = len(self.config.get("block_out_channels", range(4)))
        return max(8, self.vae_factor << (levels - 1))

    def normalize(self, vae: Any, latents: Tensor) -> Tensor:
        if vae.config.get("latents_mean") is not None:
            return super().normalize(vae, latents)
        return latents * float(vae.config.scaling_factor)  # These pipelines ignore shift_factor.

    def encode_text(self, pipe: Any, caption: str, device: Any) -> dict[str, Tensor]:
        return {"prompt_embeds": pipe.encode_prompt(caption, device, 1, False)[0]}

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        return {
            "sample": batch.noisy[:, :, 0],
            "timestep": batch.time,
            "encoder_hidden_states": batch.text["prompt_embeds"],
        }


def _unet_names() -> dict[str, str]:
    """SDXL's attention blocks, as its makers number them: two layers and a resampler per level."""
    places = {"mid_block.attentions.0": "middle_block.1"}
    for level in range(4):
        for layer in range(3):
            number = 3 * level + layer
            places[f"down_blocks.{level}.attentions.{layer}"] = f"input_blocks.{number + 1}.1"
            places[f"up_blocks.{level}.attentions.{layer}"] = f"output_blocks.{number}.1"
    layers = [f"attn{n}.to_{part}" for n in (1, 2) for part in ("q", "k", "v", "out.0")]
    same = {name: name for name in (*layers, "ff.net.0.proj", "ff.net.2")}
    out: dict[str, str] = {}
    for ours, theirs in places.items():
        out |= renamed(f"{ours}.transformer_blocks", f"{theirs}.transformer_blocks", same)
        out |= {f"{ours}.{name}": f"{theirs}.{name}" for name in ("proj_in", "proj_out")}
    return out


class StableDiffusionXL(StableDiffusion):
    pipeline = "StableDiffusionXLPipeline"
    text_parameters = 0.82e9
    text_width = 2048
    resolution = 1024
    original_names = _unet_names()

    def encode_text(self, pipe: Any, caption: str, device: Any) -> dict[str, Tensor]:
        text, _, pooled, _ = pipe.encode_prompt(
            caption, device=device, do_classifier_free_guidance=False
        )
        factor = 0 if not caption and pipe.config.force_zeros_for_empty_prompt else 1
        return {"prompt_embeds": text * factor, "pooled_prompt_embeds": pooled * factor}

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        target = batch.crop.new_tensor(batch.noisy.shape[-2:]) * self.vae_factor
        added = {
            "text_embeds": batch.text["pooled_prompt_embeds"],
            "time_ids": joined(batch.crop, target.expand(len(batch.crop), 2), 1),
        }
        return super().arguments(pipe, batch) | {"added_cond_kwargs": added}


class StableDiffusion3(Family):
    pipeline = "StableDiffusion3Pipeline"
    training_shift = 3.0  # As in Diffusers' training scripts.
    text_parameters = 5.6e9
    text_is_cast = True
    text_tokens = 256
    tokenizer = "tokenizer_3"
    export_styles = {"comfy": ("transformer.", "lora_A", "lora_B"), "kohya": _KOHYA}
    original_names = renamed(
        "transformer_blocks",
        "joint_blocks",
        {
            "attn.to_q attn.to_k attn.to_v": "x_block.attn.qkv",
            "attn.to_out.0": "x_block.attn.proj",
            "attn2.to_q attn2.to_k attn2.to_v": "x_block.attn2.qkv",
            "attn2.to_out.0": "x_block.attn2.proj",
            "ff.net.0.proj": "x_block.mlp.fc1",
            "ff.net.2": "x_block.mlp.fc2",
            "attn.add_q_proj attn.add_k_proj attn.add_v_proj": "context_block.attn.qkv",
            "attn.to_add_out": "context_block.attn.proj",
            "ff_context.net.0.proj": "context_block.mlp.fc1",
            "ff_context.net.2": "context_block.mlp.fc2",
        },
    )

    @property
    def patch(self) -> int:
        return self.vae_factor * int(self.config.get("patch_size", 2))

    def names_for(self, style: str) -> Mapping[str, str]:
        return self.original_names if style == "kohya" else {}

    def encode_text(self, pipe: Any, caption: str, device: Any) -> dict[str, Tensor]:
        text, _, pooled, _ = pipe.encode_prompt(
            caption, None, None, device, do_classifier_free_guidance=False
        )
        return {"prompt_embeds": text, "pooled_prompt_embeds": pooled}

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        return {
            "hidden_states": batch.noisy[:, :, 0],
            "timestep": batch.time,
            "encoder_hidden_states": batch.text["prompt_embeds"],
            "pooled_projections": batch.text["pooled_prompt_embeds"],
        }
