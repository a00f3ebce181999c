# SPDX-License-Identifier: Apache-2.0
"""Generates images and clips with the stock pipeline, from text embeddings made beforehand."""

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from PIL.Image import Image

from yeto.backends.torch.devices import device_for_model
from yeto.errors import YetoError, first_line
from yeto.tasks.diffusion import adapter, media, training_adapter
from yeto.tasks.diffusion.captions import ClipSettings
from yeto.tasks.diffusion.components import Components, import_libraries
from yeto.tasks.diffusion.encodings import Tensors, text_encoder
from yeto.tasks.diffusion.family import Size
from yeto.tasks.diffusion.placement import offload_for_sampling
from yeto.tasks.diffusion.request import Job, Request, file_stem


@dataclass(frozen=True)
class Shot:
    """What all samples of a command or a grid have in common."""

    size: Size
    fps: float
    steps: int
    guidance: float | None
    negative: Tensors
    image: Image | None
    more_images: Sequence[Image] = ()  # Further control images.


class Sampler:
    """Holds the VAE, beside the denoisers that it is given."""

    def __init__(self, components: Components, denoisers: Mapping[str, Any]) -> None:
        self._components, self._family = components, components.family
        loaded = components.image_encoders() if self._family.takes == "first-frame" else {}
        loaded["vae"] = components.vae(components.dtype)
        self._pipe = components.pipeline({**loaded, **denoisers})

    def frames(
        self, text: Tensors, shot: Shot, seed: int, between: Callable[[], None] = lambda: None
    ) -> list[Image]:
        """`between` is called after each denoising step, and may raise."""
        return self.clips(text, shot, [seed], between)[0]

    def clips(
        self, text: Tensors, shot: Shot, seeds: Sequence[int], between: Callable[[], None]
    ) -> list[list[Image]]:
        """As `frames`, for several seeds in one batch. That needs a shot without an image."""
        family, pipe = self._family, self._pipe
        arguments = family.sampling_arguments(shot.size, shot.fps)
        negative = shot.negative if family.takes_negative_prompt else {}
        for name, value in {**text, **{f"negative_{n}": v for n, v in negative.items()}}.items():
            dtype = self._components.dtype if value.is_floating_point() else value.dtype
            each = value.to(self._components.device, dtype).repeat_interleave(len(seeds), 0)
            arguments[name] = family.text_argument(each)
        if shot.guidance is not None:
            arguments[family.guidance_name] = shot.guidance
        if shot.image is not None:
            arguments["image"] = [shot.image, *shot.more_images] if shot.more_images else shot.image

        def after_step(_pipe: Any, _step: int, _time: Any, values: dict[str, Any]) -> Any:
            between()
            if not values["latents"].isfinite().all():
                hint = "use --dtype bf16 or fp32, or a lower strength or learning rate"
                raise YetoError("E_NON_FINITE", "the sample has NaN or infinite values", hint=hint)
            return values

        if "callback_on_step_end" in inspect.signature(pipe.__call__).parameters:
            arguments["callback_on_step_end"] = after_step
        generators = [torch.Generator().manual_seed(seed) for seed in seeds]
        with training_adapter.disabled(getattr(pipe, part) for part in family.denoisers):
            made = pipe(
                num_inference_steps=shot.steps,
                generator=generators if len(seeds) > 1 else generators[0],
                output_type="pil",
                return_dict=False,
                **arguments,
            )[0]
        return [one if isinstance(one, list) else [one] for one in made]

    @contextmanager
    def recorded_latents(self) -> Iterator[list[torch.Tensor]]:
        """Gets the final latents of each batch, on the host and in the form that training uses.
        Every pipeline packs them in a way of its own, but all unpack them for the VAE."""
        vae, seen = self._pipe.vae, []
        decode = vae.decode

        def recording(latents: torch.Tensor, *more: Any, **named: Any) -> Any:
            framed = latents if latents.ndim == 5 else latents[:, :, None]
            seen.append(self._family.normalize(vae, framed.float()).cpu())
            return decode(latents, *more, **named)

        vae.decode = recording
        try:
            yield seen
        finally:
            del vae.decode


def write_samples(request: Request, job: Job, out: Path) -> Iterator[Path]:
    """Each file when it is written. Text encoders and denoisers are never in memory together."""
    import_libraries()
    device, dtype = device_for_model(request.device, request.dtype, lambda: job.base.config)
    components = Components(job.base, device, dtype)
    factors = adapter.read_factors(Path(request.adapter), request.strength)
    trained = adapter.read_settings(Path(request.adapter))
    encode = text_encoder(components, ClipSettings(trained.clip_skip, trained.max_token_length))
    captions = [request.negative_prompt or "", *job.prompts]
    images = [job.image] if job.image else []
    with torch.no_grad():
        negative, *texts = [encode(caption, images) for caption in captions]
    del encode
    components.release_memory()
    family, quantized = components.family, request.base_quantization == "nf4"
    offload = offload_for_sampling(components, family.tokens(job.size), quantized)
    denoisers = {
        one: components.denoiser(one, quantized, True, offload) for one in family.denoisers
    }
    for part in sorted({*denoisers, *factors} - {*trained.untrained_denoisers}):
        _add_adapter(denoisers.get(part), factors.get(part, {}), request.adapter)
    sampler = Sampler(components, denoisers)
    guidance = trained.guidance if request.guidance is None else request.guidance
    shot = Shot(job.size, job.fps, request.steps, guidance, negative, job.image)
    for number, (prompt, text) in enumerate(zip(job.prompts, texts, strict=True)):
        for seed in range(request.seed, request.seed + request.count):
            frames = sampler.frames(text, shot, seed)
            path = (
                out / f"{file_stem(number, prompt, seed)}.{'mp4' if job.size.frames > 1 else 'png'}"
            )
            if job.size.frames > 1:
                media.write_clip(path, frames, job.fps)
            else:
                frames[0].save(path)
            yield path


def _add_adapter(denoiser: Any, modules: Mapping[str, adapter.Factors], where: str) -> None:
    from peft import LoraConfig, inject_adapter_in_model

    try:
        rank = len(next(iter(modules.values()))[0])
        config = LoraConfig(r=rank, lora_alpha=rank, target_modules="|".join(modules))
        inject_adapter_in_model(config, denoiser)
        for name, (a, b) in modules.items():
            layer = denoiser.get_submodule(name)
            for side, matrix in (layer.lora_A, a), (layer.lora_B, b):
                side["default"].load_state_dict({"weight": torch.from_numpy(matrix)})
    except (AttributeError, RuntimeError, StopIteration, ValueError) as error:
        what = f"the adapter does not fit the model: {first_line(error)}"
        raise YetoError("E_MODEL", what, where, "pass its base model as --model") from error
