# SPDX-License-Identifier: Apache-2.0
"""Drawn shapes, and a tiny text-to-image pipeline that is trained on them from scratch."""

import random
import string
from collections.abc import Callable
from pathlib import Path
from typing import Any

import diffusers
import torch
import transformers
from PIL import Image, ImageDraw
from torch.nn import functional
from tqdm import trange

from yeto.tasks.diffusion.family import to_pixels

Color = tuple[int, int, int]
SIDE = 32
SHAPES = ("circle", "square")
COLORS = {"red": (220, 40, 40), "green": (40, 200, 70), "blue": (50, 90, 240)}
BACKGROUNDS = ((15, 15, 15), (235, 235, 235))
_PICTURES, _VAE_STEPS, _UNET_STEPS = 768, 800, 900
_STEPS_PER_LINE = 50
_TEXT_WIDTH, _TEXT_TOKENS = 32, 16


def draw(
    shape: str, color: Color, background: Color, dice: random.Random, side: int
) -> Image.Image:
    """The shape at a random place and size."""
    large = 4 * side
    radius = dice.uniform(0.22, 0.32) * large
    x, y = (dice.uniform(0.38, 0.62) * large for _ in range(2))
    image = Image.new("RGB", (large, large), background)
    pen = ImageDraw.Draw(image)
    box = x - radius, y - radius, x + radius, y + radius
    (pen.ellipse if shape == "circle" else pen.rectangle)(box, fill=color)
    return image.reduce(4)


def _pixels(images: list[Image.Image]) -> torch.Tensor:
    return to_pixels(images, "cpu")[0].transpose(0, 1)


def _fit(label: str, models: list[Any], steps: int, loss: Callable[[], torch.Tensor]) -> None:
    parameters = [one for model in models for one in model.parameters()]
    optimizer = torch.optim.AdamW(parameters, fused=True)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 4e-3, steps, pct_start=0.1)
    bar = trange(steps, desc=label, disable=None)  # It is drawn only on a terminal.
    for step in bar:
        loss().backward()
        torch.nn.utils.clip_grad_norm_(parameters, 1)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        if bar.disable and (step == 0 or (step + 1) % _STEPS_PER_LINE == 0):
            print(f"{label}: step {step + 1} of {steps}", flush=True)


def _train_vae(dice: random.Random) -> Any:
    """On all colors, as a real VAE can show more than its denoiser has learned."""
    vae = diffusers.AutoencoderKL(
        block_out_channels=(16, 16, 16),
        down_block_types=("DownEncoderBlock2D",) * 3,
        up_block_types=("UpDecoderBlock2D",) * 3,
        norm_num_groups=1,
        mid_block_add_attention=False,
        use_quant_conv=False,
        use_post_quant_conv=False,
    )

    def color() -> Color:
        return dice.randrange(256), dice.randrange(256), dice.randrange(256)

    def loss() -> torch.Tensor:
        pixels = _pixels(
            [draw(dice.choice(SHAPES), color(), color(), dice, SIDE) for _ in range(8)]
        )
        latents = vae.encode(pixels).latent_dist.mean
        # Without this guide, so short a training loses one of the three color dimensions.
        guide = functional.mse_loss(latents[:, :3], functional.avg_pool2d(pixels, 4))
        return functional.l1_loss(vae.decode(latents).sample, pixels) + guide

    _fit("VAE", [vae], _VAE_STEPS, loss)
    # It is trained as a plain autoencoder, so its latents get a small, fixed variance.
    vae.encoder.conv_out.weight.data[4:] = 0
    vae.encoder.conv_out.bias.data[4:] = -12
    return vae


def _text_encoder() -> tuple[Any, Any]:
    """It reads letters, so that any new word gets an embedding."""
    letters = string.ascii_lowercase
    words = [*letters, *(f"{one}</w>" for one in letters), "<|startoftext|>", "<|endoftext|>"]
    vocabulary = {word: number for number, word in enumerate(words)}
    tokenizer = transformers.CLIPTokenizer(vocabulary, [], model_max_length=_TEXT_TOKENS)
    config = transformers.CLIPTextConfig(
        vocab_size=len(words),
        hidden_size=_TEXT_WIDTH,
        intermediate_size=_TEXT_WIDTH,
        num_hidden_layers=1,
        num_attention_heads=2,
        max_position_embeddings=_TEXT_TOKENS,
        bos_token_id=len(words) - 2,
        eos_token_id=len(words) - 1,
    )
    return tokenizer, transformers.CLIPTextModel(config)


def train_pipeline(folder: Path) -> None:
    """Saves a Stable Diffusion pipeline that draws red, green and blue circles and squares."""
    torch.manual_seed(0)
    dice = random.Random(0)
    vae, (tokenizer, encoder) = _train_vae(dice), _text_encoder()
    kinds = [(color, shape) for color in COLORS for shape in SHAPES]
    captions = [f"{color} {shape}" for color, shape in kinds] + [""]
    ids = tokenizer(captions, padding="max_length", return_tensors="pt").input_ids
    images = [
        draw(shape, COLORS[color], dice.choice(BACKGROUNDS), dice, SIDE)
        for color, shape in kinds * (_PICTURES // len(kinds))
    ]
    with torch.no_grad():
        latents = vae.encode(_pixels(images)).latent_dist.mean
    vae.register_to_config(scaling_factor=1 / float(latents.std()))
    latents *= vae.config.scaling_factor
    unet = diffusers.UNet2DConditionModel(
        sample_size=latents.shape[-1],
        block_out_channels=(32, 32),
        layers_per_block=1,
        norm_num_groups=4,
        attention_head_dim=2,
        cross_attention_dim=_TEXT_WIDTH,
        down_block_types=("CrossAttnDownBlock2D", "DownBlock2D"),
        up_block_types=("UpBlock2D", "CrossAttnUpBlock2D"),
    )
    scheduler = diffusers.DDIMScheduler(
        prediction_type="v_prediction",
        beta_schedule="squaredcos_cap_v2",
        timestep_spacing="trailing",
        clip_sample=False,
        steps_offset=1,
    )

    def loss() -> torch.Tensor:
        chosen, time = torch.randint(len(latents), (16,)), torch.randint(1000, (16,))
        clean, noise = latents[chosen], torch.randn(16, *latents.shape[1:])
        caption = torch.where(torch.rand(16) < 0.1, len(kinds), chosen % len(kinds))
        output = unet(scheduler.add_noise(clean, noise, time), time, encoder(ids)[0][caption])
        return functional.mse_loss(output.sample, scheduler.get_velocity(clean, noise, time))

    _fit("denoiser", [unet, encoder], _UNET_STEPS, loss)
    pipeline = diffusers.StableDiffusionPipeline(
        vae, encoder, tokenizer, unet, scheduler, None, None, requires_safety_checker=False
    )
    unfinished = folder.with_name(f"{folder.name}.tmp")
    pipeline.save_pretrained(unfinished)
    unfinished.rename(folder)
