# SPDX-License-Identifier: Apache-2.0
"""Pipelines with the proportions of real ones at a fraction of their width, and random weights."""

import string
import sys
from pathlib import Path
from typing import Any

import diffusers
import numpy as np
import torch
import transformers
from PIL import Image

SIDE = 256
_LETTERS = string.ascii_lowercase


def _clip(width: int, layers: int, kind: Any, suffix: str = "") -> dict[str, Any]:
    words = [*_LETTERS, *(f"{one}</w>" for one in _LETTERS), "<|startoftext|>", "<|endoftext|>"]
    vocabulary = {word: number for number, word in enumerate(words)}
    config = transformers.CLIPTextConfig(
        vocab_size=len(words), hidden_size=width, intermediate_size=4 * width, projection_dim=width,
        num_hidden_layers=layers, num_attention_heads=4, bos_token_id=52, eos_token_id=53,
    )  # fmt: skip
    tokenizer = transformers.CLIPTokenizer(vocabulary, [], model_max_length=77)
    return {f"text_encoder{suffix}": kind(config), f"tokenizer{suffix}": tokenizer}


def _vae(width: int, **more: Any) -> Any:
    return diffusers.AutoencoderKL(
        block_out_channels=(width, 2 * width, 4 * width, 4 * width), layers_per_block=2,
        down_block_types=("DownEncoderBlock2D",) * 4, up_block_types=("UpDecoderBlock2D",) * 4,
        norm_num_groups=4, **more,
    )  # fmt: skip


def sd3() -> Any:
    """SD 3 Medium at a sixth of its width. Like most recent models, it has large encoders."""
    transformer = diffusers.SD3Transformer2DModel(
        num_layers=24, num_attention_heads=4, caption_projection_dim=256, joint_attention_dim=688,
        pooled_projection_dim=128 + 216,
    )  # fmt: skip
    pieces = [(piece, -1.0) for piece in ("<pad>", "</s>", "<unk>", "▁", *_LETTERS)]
    t5 = transformers.T5Config(
        vocab_size=32, d_model=688, d_ff=1704, num_layers=24, num_heads=11,
        feed_forward_proj="gated-gelu",
    )  # fmt: skip
    kind = transformers.CLIPTextModelWithProjection
    return diffusers.StableDiffusion3Pipeline(
        transformer,
        diffusers.FlowMatchEulerDiscreteScheduler(shift=3.0),
        _vae(20, latent_channels=16, scaling_factor=1.5305, shift_factor=0.0609),
        **_clip(128, 12, kind),
        **_clip(216, 32, kind, "_2"),
        text_encoder_3=transformers.T5EncoderModel(t5),
        tokenizer_3=transformers.T5Tokenizer(vocab=pieces, extra_ids=0),
    )


def sd15() -> Any:
    """SD 1.5 at a quarter of its width. Its encoders are small beside its denoiser."""
    unet = diffusers.UNet2DConditionModel(
        block_out_channels=(80, 160, 320, 320), cross_attention_dim=192, norm_num_groups=8
    )
    return diffusers.StableDiffusionPipeline(
        scheduler=diffusers.DDPMScheduler(clip_sample=False, steps_offset=1), vae=_vae(32),
        unet=unet, safety_checker=None, feature_extractor=None, requires_safety_checker=False,
        **_clip(192, 12, transformers.CLIPTextModel),
    )  # fmt: skip


def write_inputs(name: str, folder: Path) -> None:
    torch.manual_seed(0)
    {"sd3": sd3, "sd15": sd15}[name]().save_pretrained(folder / "model")
    (folder / "data").mkdir()
    for number in range(2):
        coarse = np.random.default_rng(number).integers(0, 256, (8, 8, 3), dtype=np.uint8)
        Image.fromarray(coarse).resize((SIDE, SIDE)).save(folder / "data" / f"{number}.png")
        (folder / "data" / f"{number}.txt").write_text(f"colored spots {_LETTERS[number]}")


if __name__ == "__main__":
    write_inputs(sys.argv[1], Path(sys.argv[2]))
