# SPDX-License-Identifier: Apache-2.0
"""The latents of examples and the embeddings of captions: from caches, or computed on demand."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from importlib.util import find_spec
from typing import Any

import numpy as np
import torch
from PIL.Image import Image
from safetensors.torch import load, save

from yeto import version
from yeto._core import data
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.tasks.diffusion.cache import CacheFolder, key_of, with_progress
from yeto.tasks.diffusion.captions import ClipSettings
from yeto.tasks.diffusion.components import Components
from yeto.tasks.diffusion.examples import Example, Prompt
from yeto.tasks.diffusion.family import to_pixels
from yeto.tasks.diffusion.pipeline_folder import INDEX
from yeto.tasks.diffusion.sharing import SharedCache, has_entry

Tensors = dict[str, torch.Tensor]
CONDITION = "condition."  # The prefix of what `Family.encode_condition` gives.
MASK = "mask"  # The loss weights, (1, 1, 1, height, width) at the size of the latents.


def _prompt_key(prompt: Prompt) -> str:
    return key_of(prompt) if isinstance(prompt, str) else key_of(prompt[0], prompt[1].latents_key)


def text_encoder(
    components: Components, clip: ClipSettings | None = None
) -> Callable[[str, list[Image]], Tensors]:
    """A function of a caption and its control images. Loads the text encoders, which stay in
    memory as long as the result does."""
    loaded, device = components.text_encoders()
    family, pipe = components.family, components.pipeline(loaded)
    settings = clip or ClipSettings()

    def encode(caption: str, images: list[Image]) -> Tensors:
        if images and family.text_sees_controls:
            return family.encode_text_with_images(pipe, caption, images, device)
        return settings.encode(family, pipe, caption, device)

    return encode


def _prompt_encoder(components: Components, clip: ClipSettings) -> Callable[[Prompt], Tensors]:
    encode = text_encoder(components, clip)
    return lambda one: (
        encode(one, []) if isinstance(one, str) else encode(one[0], one[1].controls())
    )


def image_encoder(components: Components) -> Callable[[Example], Tensors]:
    family, pipe = components.family, components.pipeline(components.image_encoders())

    def encode(example: Example) -> Tensors:
        frames = example.frames()
        mean, deviation = family.posterior(pipe.vae, to_pixels(frames, components.device))
        out = {"mean": mean, "deviation": deviation}
        images = frames[:1] if family.takes == "first-frame" else example.controls()
        for number, image in enumerate([] if family.keeps_first_frame else images):
            for name, value in family.encode_condition(pipe, image, example.size).items():
                out[CONDITION + name + (f".{number}" if number else "")] = value
        if mask := example.mask():
            weights = torch.from_numpy(np.array(mask))[None, None, None] / 255
            out[MASK] = torch.nn.functional.interpolate(weights, (1, *mean.shape[3:]), mode="area")
        return out

    return encode


class Encoded[T]:
    """Tensors on the host for each input. With a cache, the encoder is loaded only to fill it."""

    def __init__(
        self, start: Callable[[], Callable[[T], Tensors]], key: Callable[[T], str],
        cache: CacheFolder | None, store: str | None = None,
    ) -> None:  # fmt: skip
        self._start, self._key, self._cache, self._store = start, key, cache, store
        self._encoder = None if cache else start()

    def __getitem__(self, item: T) -> Tensors:
        if self._cache is None:
            assert self._encoder is not None
            return _on_host(self._encoder, item)
        return load((self._cache.path / self._key(item)).read_bytes())

    def fill(self, items: Iterable[T], label: str, begin: float) -> bool:
        """Returns whether it had to load the encoder. `begin` tells apart the processes that share
        the work: it is this one's position among them, as a fraction."""
        if self._cache is None:
            return False
        wanted = {self._key(item): item for item in items}
        cached = sum(has_entry(self._cache, key) for key in wanted)
        log.info(f"{label}: {cached:,} of {len(wanted):,} are in the cache")
        is_loaded, encoded = False, []

        def start() -> Callable[[str], bytes]:
            nonlocal is_loaded
            is_loaded, encoder = True, self._start()

            def compute(key: str) -> bytes:
                encoded.append(key)
                return save(_on_host(encoder, wanted[key]))

            return compute

        filled = SharedCache(self._cache, self._store, str(begin)).fill(list(wanted), start)
        if new := sum(1 for _ in with_progress(filled, len(wanted), label)) - cached:
            log.info(f"{label}: {len(encoded):,} encoded here, {new - len(encoded):,} by others")
        return is_loaded


def _on_host[T](encoder: Callable[[T], Mapping[str, torch.Tensor]], item: T) -> Tensors:
    with torch.no_grad():
        return {name: value.cpu().contiguous() for name, value in encoder(item).items()}


def _store_of(options: Options) -> str | None:
    """Where machines share their encodings. An evaluation worker has its island's disk."""
    beside = options.snapshot_store and f"{options.snapshot_store.rstrip('/')}/encodings"
    return None if options.eval_worker else options.recipe.get("cache_store", beside)


def _cache_folder(
    options: Options, components: Components, label: str, parts: list[str], *more: Any
) -> CacheFolder:
    base, family = components.base, components.family
    libraries = [version(name) for name in ("diffusers", "transformers")]
    denoisers = [family.configs[part] for part in family.denoisers]
    model = base.digest_of([INDEX, *parts]), denoisers, family.pipeline, base.family_digest
    key = label, model, libraries, components.device.type, more
    return CacheFolder(options, f"{label} of {base.id}", *key)


def _begin(options: Options, rank: int) -> float:
    return ((options.seat or 0) * options.ranks + rank) / (options.seats * options.ranks) % 1


def encode_texts(
    options: Options, components: Components, prompts: Iterable[Prompt], rank: int
) -> Encoded[Prompt]:
    """Fills the cache if the flags ask for one, and then frees the text encoders."""
    clip, cache = ClipSettings.of(options, components.family), None
    if options.cache_text_embeds:
        cleans = find_spec("ftfy") and version("ftfy")  # Wan cleans captions only if it is there.
        parts = components.base.parts("text_encoder") + components.base.text_processors()
        settings = [str(components.dtype), cleans, vars(clip)]
        if components.family.text_sees_controls:
            settings += ["rows and columns", *map(version, ("pillow", "pillow-heif"))]
        cache = _cache_folder(options, components, "text embeddings", parts, *settings)
    start = partial(_prompt_encoder, components, clip)
    texts: Encoded[Prompt] = Encoded(start, _prompt_key, cache, _store_of(options))
    if texts.fill(prompts, "text embeddings", _begin(options, rank)):
        components.release_memory()
    return texts


def encode_all(
    options: Options,
    components: Components,
    examples: list[Example],
    prompts: list[Prompt],
    rank: int,
) -> tuple[Encoded[Example], Encoded[Prompt]]:
    """Fills the caches that the flags ask for, with one kind of encoder in memory at a time."""
    texts, cache = encode_texts(options, components, prompts, rank), None
    if options.cache_latents:
        parts = components.base.parts("vae", "image_encoder", "image_processor")
        libraries = map(version, ("pillow", "pillow-heif", "av"))
        cache = _cache_folder(options, components, "latents", parts, *libraries)
    start, store = partial(image_encoder, components), _store_of(options)
    latents: Encoded[Example] = Encoded(start, lambda one: one.latents_key, cache, store)
    if latents.fill(examples, "latents", _begin(options, rank)):
        components.release_memory()
    data.shrink_caches(options.recipe)
    return latents, texts
