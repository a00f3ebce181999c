# SPDX-License-Identifier: Apache-2.0
"""The latents of examples and the embeddings of captions: from caches, or computed on demand."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from importlib.util import find_spec
from typing import Any, Generic, TypeVar

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import load, save

from yeto import version
from yeto._core import data
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.tasks.diffusion.cache import CacheFolder, key_of, with_progress
from yeto.tasks.diffusion.components import Components
from yeto.tasks.diffusion.examples import Example
from yeto.tasks.diffusion.family import to_pixels
from yeto.tasks.diffusion.pipeline_folder import INDEX

T = TypeVar("T")
Tensors = dict[str, torch.Tensor]
CONDITION = "condition."  # The prefix of what `Family.encode_condition` gives.
_CUT_NAMED = 5


def text_encoder(components: Components) -> Callable[[str], Tensors]:
    """Loads the text encoders, which stay in memory as long as the result does."""
    loaded, device = components.text_encoders()
    family, pipe = components.family, components.pipeline(loaded)
    tokenizer: Any = loaded.get(family.tokenizer)
    cut: set[str] = set()

    def encode(caption: str) -> Tensors:
        is_new = tokenizer is not None and len(cut) < _CUT_NAMED and caption not in cut
        if is_new and (length := len(tokenizer(caption).input_ids)) > family.text_tokens:
            cut.add(caption)
            limit = f"the model reads only {family.text_tokens} of the {length} tokens"
            log.warning(f"{limit} of the caption {caption[:60]!r}")
        return family.encode_text(pipe, caption, device)

    return encode


def image_encoder(components: Components) -> Callable[[Example], Tensors]:
    family, pipe = components.family, components.pipeline(components.image_encoders())

    def encode(example: Example) -> Tensors:
        frames = example.frames()
        mean, deviation = family.posterior(pipe.vae, to_pixels(frames, components.device))
        image = frames[0] if family.takes == "first-frame" else example.control()
        condition = {}
        if image is not None and not family.keeps_first_frame:
            condition = family.encode_condition(pipe, image, example.size)
        named = {CONDITION + name: value for name, value in condition.items()}
        return {"mean": mean, "deviation": deviation, **named}

    return encode


class Encoded(Generic[T]):
    """Tensors on the host for each input. With a cache, the encoder is loaded only to fill it."""

    def __init__(
        self, start: Callable[[], Callable[[T], Tensors]], key: Callable[[T], str],
        cache: CacheFolder | None,
    ) -> None:  # fmt: skip
        self._start, self._key, self._cache = start, key, cache
        self._encoder = None if cache else start()

    def __getitem__(self, item: T) -> Tensors:
        if self._cache is None:
            assert self._encoder is not None
            return _on_host(self._encoder, item)
        return load((self._cache.path / self._key(item)).read_bytes())

    def fill(self, items: Iterable[T], label: str, begin: float) -> bool:
        """Returns whether it had to load the encoder. Processes that share the cache begin at
        different fractions of the list, and each skips what another has done by then."""
        if self._cache is None:
            return False
        wanted = {self._key(item): item for item in items}
        missing = [key for key in wanted if not self._has(key)]
        log.info(f"{label}: {len(wanted) - len(missing):,} of {len(wanted):,} are in the cache")
        first, encoder = int(begin * len(missing)), None
        for key in with_progress(missing[first:] + missing[:first], len(missing), label):
            if not self._has(key):
                encoder = encoder or self._start()
                self._cache.put(key, save(_on_host(encoder, wanted[key])))
        return encoder is not None

    def _has(self, key: str) -> bool:
        """A power cut can leave a file that is too short."""
        assert self._cache is not None
        try:
            with safe_open(self._cache.path / key, "pt"):
                return True
        except (OSError, SafetensorError):
            return False


def _on_host(encoder: Callable[[T], Mapping[str, torch.Tensor]], item: T) -> Tensors:
    with torch.no_grad():
        return {name: value.cpu().contiguous() for name, value in encoder(item).items()}


def encode_all(
    options: Options,
    components: Components,
    examples: list[Example],
    captions: list[str],
    rank: int,
) -> tuple[Encoded[Example], Encoded[str]]:
    """Fills the caches that the flags ask for, with one kind of encoder in memory at a time."""
    base, family = components.base, components.family
    begin = ((options.seat or 0) * options.ranks + rank) / (options.seats * options.ranks) % 1

    def cache(label: str, parts: list[str], *more: Any) -> CacheFolder:
        libraries = [version(name) for name in ("diffusers", "transformers")]
        denoisers = [family.configs[part] for part in family.denoisers]
        model = base.digest_of([INDEX, *parts]), denoisers, family.pipeline, base.family_digest
        key = label, model, libraries, components.device.type, more
        return CacheFolder(options, f"{label} of {base.id}", *key)

    text_cache = latent_cache = None
    if options.cache_text_embeds:
        cleans = find_spec("ftfy") and version("ftfy")  # Wan cleans captions only if it is there.
        parts = base.parts("text_encoder", "tokenizer")
        text_cache = cache("text embeddings", parts, str(components.dtype), cleans)
    texts = Encoded(partial(text_encoder, components), key_of, text_cache)
    if texts.fill(captions, "text embeddings", begin):
        components.release_memory()
    if options.cache_latents:
        parts = base.parts("vae", "image_encoder", "image_processor")
        latent_cache = cache("latents", parts, version("pillow"), version("av"))
    start = partial(image_encoder, components)
    latents: Encoded[Example] = Encoded(start, lambda one: one.pixels_key, latent_cache)
    if latents.fill(examples, "latents", begin):
        components.release_memory()
    data.shrink_caches(options.recipe)
    return latents, texts
