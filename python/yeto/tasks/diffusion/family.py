# SPDX-License-Identifier: Apache-2.0
"""What differs between diffusion models: sizes, encoding, and how the denoiser is called.

A family is a subclass of `Family`. Those of Yeto import PyTorch only when they compute, because a
machine that only submits runs checks the data with them. Latents always have the five axes batch,
channels, frames, height and width.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from yeto.errors import YetoError

if TYPE_CHECKING:
    from PIL.Image import Image
    from torch import Tensor


@dataclass(frozen=True, order=True)
class Size:
    """Of an image or clip, in pixels."""

    width: int
    height: int
    frames: int = 1

    def __str__(self) -> str:
        return f"{self.width}x{self.height}" + (f"x{self.frames}" if self.frames > 1 else "")


@dataclass(frozen=True)
class Batch:
    """Samples of one size, for one call of a denoiser."""

    noisy: Tensor
    time: Tensor  # One per sample, from 0 (clean) to about 1000 (pure noise).
    text: dict[str, Tensor]  # From `encode_text`.
    condition: dict[str, Tensor]  # From `encode_condition`; empty without a control image.
    crop: Tensor  # Per sample: the original height and width, and the crop's top and left.
    guidance: Tensor  # One per sample, for guidance-distilled models.
    fps: float


@dataclass(frozen=True)
class DynamicShift:
    """A shift of the noise levels whose logarithm is linear in a sample's tokens, through two
    points. The defaults are those of Flux."""

    tokens: tuple[int, int] = (256, 4096)
    logarithms: tuple[float, float] = (0.5, 1.15)

    def logarithm(self, tokens: int) -> float:
        (few, many), (low, high) = self.tokens, self.logarithms
        return low + (high - low) * (tokens - few) / (many - few)


class Family(ABC):
    """`configs` has the configuration of each component, and the pipeline's own under "". It is
    empty when the planner knows only a model's name."""

    pipeline: ClassVar[str]  # The class name in Diffusers.
    denoiser: ClassVar[str] = "transformer"
    flow_matching: ClassVar[bool] = True  # Otherwise the scheduler says epsilon or v prediction.
    timestep_sampling: ClassVar[str] = "logit-normal"
    # The shift of the noise levels in the model's published training. A sampler's shift is tuned
    # for its number of steps, so the scheduler's is used only if this is None.
    training_shift: ClassVar[float | DynamicShift | None] = None
    resolution: ClassVar[int] = 1024
    frames: ClassVar[int] = 1  # The default length of a clip; 1 for an image model.
    fps: ClassVar[float] = 0
    # The pipeline cuts a caption after so many tokens of this tokenizer.
    text_tokens: ClassVar[int] = 512
    tokenizer: ClassVar[str] = "tokenizer"
    # What the model takes beside the caption: a control image, or the clip's first frame.
    takes: ClassVar[Literal["", "control", "optional-control", "first-frame"]] = ""
    controls_max: ClassVar[int] = 1  # `Batch.condition` has the Nth further one as NAME.N.
    # Whether a control image lies over its target, and so is cropped like it. Otherwise it is a
    # reference with a shape of its own: see `control_size` and `resize_control`.
    aligns_controls: ClassVar[bool] = True
    # Whether the text encoder sees the control images: see `encode_text_with_images`.
    text_sees_controls: ClassVar[bool] = False
    guidance_name: ClassVar[str] = "guidance_scale"  # The pipeline's argument for --guidance.
    no_guidance: ClassVar[float] = 1  # Its value that turns classifier-free guidance off.
    # For the planner, of the published text encoders: their parameters, whether they are stored in
    # another type than bfloat16, and the width of an embedding.
    text_parameters: ClassVar[float] = 0
    text_is_cast: ClassVar[bool] = False
    text_width: ClassVar[int] = 4096
    # The linear layers in these blocks may get an adapter.
    blocks: ClassVar[str] = r"(^|\.)(\w*transformer_blocks|blocks|layers|\w+_refiner)\.\d+\."

    def __init__(self, configs: Mapping[str, Mapping[str, Any]]) -> None:
        self.configs = configs
        self.index = configs.get("", {})
        self.vae_config = configs.get("vae", {})
        self.denoisers = [n for n in (self.denoiser, f"{self.denoiser}_2") if n in configs]
        self.config = configs[self.denoisers[0]] if self.denoisers else {}

    # --- sizes

    @property
    def trained_resolution(self) -> int:
        """`resolution`, unless the model's configuration has a higher one."""
        return self.resolution

    @property
    def vae_factor(self) -> int:
        """Pixels along each side of a latent value."""
        return int(2 ** (len(self.vae_config.get("block_out_channels", range(4))) - 1))

    @property
    def patch(self) -> int:
        """Pixels along each side of a token."""
        return 2 * self.vae_factor

    @property
    def size_multiple(self) -> int:
        return self.patch

    @property
    def time_factor(self) -> int:
        """Frames in each latent frame after the first."""
        return 4

    @property
    def frame_multiple(self) -> int:
        """A clip has one frame more than a multiple of this."""
        return self.time_factor

    @property
    def fixed_size(self) -> Size | None:
        """The only size that the model takes, if it has such a limit. One frame means any."""
        return None

    @property
    def default_size(self) -> Size | None:
        """The width and height without --resolution, if the model was not trained on buckets."""
        return self.fixed_size

    def tokens(self, size: Size) -> int:
        frames = (size.frames - 1) // self.time_factor + 1
        return frames * (size.width // self.patch) * (size.height // self.patch)

    def control_size(self, original: Size, target: Size) -> Size:
        """The size that the pipeline gives a control image. Raises MediaError if it refuses it."""
        return target

    def resize_control(self, image: Image, size: Size) -> Image:
        """A reference at its `control_size`, with the pixels that the pipeline gives it. A family
        whose encoders need several sizes returns the original, and resizes it when it encodes."""
        from PIL.Image import Resampling

        return image.resize((size.width, size.height), Resampling.LANCZOS)

    # --- encoding

    @abstractmethod
    def encode_text(self, pipe: Any, caption: str, device: Any) -> dict[str, Tensor]:
        """The embeddings of one caption, by the names under which the pipeline takes them."""

    def encode_text_with_images(
        self, pipe: Any, caption: str, images: list[Image], device: Any
    ) -> dict[str, Tensor]:
        """Replaces `encode_text` for a sample with control images, if `text_sees_controls`."""
        what = f"{type(self).__name__} sets text_sees_controls, but lacks encode_text_with_images"
        raise YetoError("E_CONFIG", what, hint="add that method to the family")

    def posterior(self, vae: Any, pixels: Tensor) -> tuple[Tensor, Tensor]:
        """The mean and standard deviation of the latents of `pixels`, which lie in [-1, 1]."""
        if vae.config.get("_class_name", type(vae).__name__) in _IMAGE_VAES:
            found = vae.encode(pixels[:, :, 0]).latent_dist
            mean, deviation = found.mean[:, :, None], found.std[:, :, None]
        else:
            found = vae.encode(pixels).latent_dist
            mean, deviation = found.mean, found.std
        normal = self.normalize(vae, mean)
        return normal, self.normalize(vae, mean + deviation) - normal

    def normalize(self, vae: Any, latents: Tensor) -> Tensor:
        """From the VAE's latents to the denoiser's."""
        config = vae.config
        if config.get("latents_mean") is not None:
            mean, std = (
                per_channel(latents, config[key]) for key in ("latents_mean", "latents_std")
            )
            return (latents - mean) / std * float(config.get("scaling_factor", 1))
        return (latents - float(config.get("shift_factor") or 0)) * float(config.scaling_factor)

    def encode_condition(self, pipe: Any, image: Image, size: Size) -> dict[str, Tensor]:
        """What the denoiser needs of a control image or first frame, already resized.
        `size` is that of the target."""
        return {"latents": self.posterior(pipe.vae, to_pixels([image], pipe.vae.device))[0]}

    # --- training

    @property
    def is_step_distilled(self) -> bool:
        """As far as the configuration tells."""
        return bool(self.index.get("is_distilled") or self.config.get("time_cond_proj_dim"))

    @property
    def keeps_first_frame(self) -> bool:
        """Whether the first latent frame stays without noise, and has no loss."""
        return False

    def flow_shift(self, scheduler: Mapping[str, Any], tokens: int) -> float:
        """The default of --flow-shift for a sample of so many tokens."""
        if isinstance(self.training_shift, DynamicShift):
            return math.exp(self.training_shift.logarithm(tokens))
        if self.training_shift is not None:
            return self.training_shift
        if not scheduler.get("use_dynamic_shifting"):
            return float(scheduler.get("flow_shift", scheduler.get("shift", 1)))
        mu = self.dynamic_mu(scheduler, tokens)
        return mu if scheduler.get("time_shift_type") == "linear" else math.exp(mu)

    def dynamic_mu(self, scheduler: Mapping[str, Any], tokens: int) -> float:
        lengths = scheduler["base_image_seq_len"], scheduler["max_image_seq_len"]
        shifts = scheduler["base_shift"], scheduler["max_shift"]
        return DynamicShift(lengths, shifts).logarithm(tokens)

    def denoiser_at(self, time: float) -> str:
        """The component that denoises at this time."""
        return self.denoisers[0]

    @abstractmethod
    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        """The denoiser's arguments, as the pipeline builds them. `pipe` has only the denoisers."""

    def prediction(self, pipe: Any, output: Any, batch: Batch) -> Tensor:
        """The denoiser's output as the scheduler gets it, in the shape of `batch.noisy`."""
        shaped: Tensor = output.reshape(batch.noisy.shape)
        return shaped

    # --- sampling

    @property
    def takes_negative_prompt(self) -> bool:
        return True

    def sampling_arguments(self, size: Size, fps: float) -> dict[str, Any]:
        """The pipeline's arguments for this size."""
        frames = {"num_frames": size.frames} if self.frames > 1 else {}
        return {"width": size.width, "height": size.height, **frames}

    def text_argument(self, embedding: Tensor) -> Any:
        """A value of `encode_text` as the pipeline takes it."""
        return embedding

    def image_to_video(self) -> Family | None:
        """The family that trains this model with --first-frame."""
        return self if self.takes == "first-frame" else None

    # --- export

    # Per style: the prefix of the keys, and the names of the two matrices.
    export_styles: ClassVar[Mapping[str, tuple[str, str, str]]] = {
        "comfy": ("diffusion_model.", "lora_A", "lora_B"),
        "kohya": ("lora_unet_", "lora_down", "lora_up"),
    }
    # From Diffusers' module names to the model maker's; N stands for a block's number. Modules with
    # the same name there are one matrix, in the order given here. Other names stay as they are.
    original_names: ClassVar[Mapping[str, str]] = {}
    # The same to ComfyUI's own names, if it does not know the maker's in a kohya file.
    comfy_names: ClassVar[Mapping[str, str]] = {}
    delivered_style: ClassVar[str] = "comfy"  # Of the files for ComfyUI in a run's result.

    def checkpoint_name(self, name: str) -> str:
        """A denoiser tensor of a single-file checkpoint, as Diffusers' converter expects it."""
        return name

    def names_for(self, style: str) -> Mapping[str, str]:
        return self.original_names


_IMAGE_VAES = ("AutoencoderKL", "AutoencoderKLFlux2")


def per_channel(like: Tensor, values: Any) -> Tensor:
    """One value per channel, in a shape that fits latents."""
    import torch

    return torch.as_tensor(values).to(like).view(1, -1, 1, 1, 1)


def joined(first: Tensor, second: Tensor, axis: int) -> Tensor:
    import torch

    return torch.cat([first, second], axis)


def to_pixels(frames: list[Image], device: Any) -> Tensor:
    """A batch of one clip, with values in [-1, 1]."""
    import numpy as np
    import torch

    values = torch.from_numpy(np.stack([np.asarray(frame) for frame in frames])).to(device)
    return values.permute(3, 0, 1, 2)[None].contiguous() / 255 * 2 - 1


def renamed(ours: str, theirs: str, layers: Mapping[str, str]) -> dict[str, str]:
    """`original_names` of one list of blocks. A key of `layers` may hold several names."""
    pairs = ((one, new) for names, new in layers.items() for one in names.split())
    return {f"{ours}.N.{old}": f"{theirs}.N.{new}" for old, new in pairs}


def time_per_token(batch: Batch, first_is_clean: bool, patch: int) -> Tensor:
    count, _, frames, height, width = batch.noisy.shape
    time = batch.time[:, None, None].repeat(1, frames, (height // patch) * (width // patch))
    if first_is_clean:
        time[:, 0] = 0
    return time.view(count, -1)
