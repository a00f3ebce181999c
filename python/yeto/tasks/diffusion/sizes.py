# SPDX-License-Identifier: Apache-2.0
"""What the planner needs to know of a diffusion job. Needs neither PyTorch nor the weights."""

import math
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.tasks.diffusion.buckets import Buckets
from yeto.tasks.diffusion.captions import ClipSettings
from yeto.tasks.diffusion.examples import Examples
from yeto.tasks.diffusion.families import find_family
from yeto.tasks.diffusion.family import Family, Size
from yeto.tasks.diffusion.noise_range import (
    draws_samples,
    given_range,
    refuse_denoiser_flag,
    trained_denoisers,
)
from yeto.tasks.diffusion.pipeline_folder import (
    Choice,
    PipelineFolder,
    denoiser_shapes,
    open_pipeline,
)
from yeto.tasks.diffusion.sources import find_media
from yeto.tasks.diffusion.targets import block_layers, by_block, may_have_adapter

# Typical of large diffusion transformers, for a model of which only the size is known.
_WIDTH_PER_LAYER = 80
_BLOCK_SHARE = 0.98
# What `_unet_layers` gives for the published UNets, whose blocks are mostly this wide.
_UNET_LAYERS = {"StableDiffusionPipeline": 18, "StableDiffusionXLPipeline": 29}
_UNET_WIDTH = 1280
# Assumed speeds of one GPU: a VAE in float32, and a text encoder on one caption at a time.
_PIXELS_PER_S, _TEXT_FLOPS = 4e6, 50e12
_TEXT_WIDTHS = (
    "caption_channels",
    "joint_attention_dim",
    "cross_attention_dim",
    "text_dim",
    "text_embed_dim",
    "cap_feat_dim",
)


@dataclass(frozen=True)
class Known:
    """A row of the model catalog."""

    pipeline: str
    parameters: float
    active: float


@dataclass(frozen=True)
class Sizes:
    family: str
    source: str  # "weights" or "table"
    tokens: int  # Of one sample, with those of its caption and control images.
    parameters: float
    active: float
    layers: int
    hidden: int
    block_linear: float  # The parameters that --base-quantization nf4 packs.
    adapter_width: float  # Trained values per unit of rank.
    text_parameters: float = 0  # Of the text encoders, if known.
    video: bool = False
    loading_bytes: float = 0  # Host memory for the weights that cannot stay mapped files.
    unused_parameters: float = 0  # Of a denoiser that the run does not load.
    model: str = ""


@dataclass(frozen=True)
class SampleSizes:
    """`sample_sizes` of yeto.check/1. Tokens include those of captions and control images."""

    mean_tokens: float  # The work of one example.
    largest_tokens: int  # Of the largest sequence in memory.
    attended_tokens: float  # The mean length of the sequence that a token is in.
    cache_bytes: float  # Of the latents and text embeddings, for each trainable row.
    encoding_s: float  # The same in GPU time.
    unit: str  # What an example is: "images", "clips" or "prompts".


def find_sizes(options: Options, known: Known | None, offline: bool) -> Sizes:
    """From the headers of the weight files, or else from the catalog. A sample has the size that
    the flags give. Raises YetoError."""
    base: PipelineFolder | None
    try:
        base = open_pipeline(Choice.of(options), fetch_weights=False, offline=offline)
        family, tensors = base.family, denoiser_shapes(base, offline)
    except YetoError as error:
        base, family = None, _known_family(options, known, error)
    own = family.tokens(Buckets(options, family).largest[-1])
    tokens = own * (2 if family.takes == "control" else 1) + family.text_tokens
    if base:
        sizes = denoiser_sizes(base, tensors, tokens)
    else:
        assert known is not None
        sizes = _estimated(family, tokens, known)
    sizes = of_used_denoisers(sizes, options, family)
    text = sizes.text_parameters or family.text_parameters
    loading = _loading_bytes(options, family, base)
    return replace(sizes, text_parameters=text, loading_bytes=loading, model=options.model)


def count_samples(options: Options, known: Known | None, offline: bool) -> dict[str, Any]:
    """The keys of yeto.check/1 that tell the size of the data, also for a model that cannot be
    read. Raises YetoError or DataError."""
    for text in options.recipe["data"] + options.recipe.get("val_data", []):
        if offline and not find_media(text)["names"]:
            raise YetoError("E_UNREACHABLE", "the data is not on this machine", text)
    try:
        family = open_pipeline(Choice.of(options), fetch_weights=False, offline=offline).family
    except YetoError as error:
        family = _known_family(options, known, error)
    examples = Examples(options, family, lenient=True)
    if not examples.training:
        raise YetoError("E_DATA", "no file can be trained on")
    visits = (one.entry.repeats * examples.sources[one.source].repeat for one in examples.training)
    return {
        "trainable_rows": len({one.entry for one in examples.training}),
        "epoch_examples": options.epoch_rows or sum(visits),
        "sample_sizes": asdict(measure_samples(options, family, examples)),
    }


def _known_family(options: Options, known: Known | None, error: YetoError) -> Family:
    """The catalog stands in for a model that is out of reach, but never overrides a refusal."""
    if known is None or error.code not in ("E_UNREACHABLE", "E_CREDENTIALS", "E_NOT_FOUND"):
        raise error
    return find_family(known.pipeline, {}, options.diffusion_adapter)


def measure_samples(
    options: Options, family: Family, examples: Examples, text_parameters: float = 0
) -> SampleSizes:
    """Each example counts as often as it is trained."""
    training, rows = examples.training, Counter[int]()
    for one in training:
        rows[one.source] += one.entry.repeats
    visits: dict[int, float] = {}  # By tokens.
    for one in training:
        source, tokens = examples.sources[one.source], one.input_tokens + family.text_tokens
        share = source.weight / rows[one.source] if source.weight else source.repeat
        visits[tokens] = visits.get(tokens, 0) + share * one.entry.repeats
    total = sum(tokens * count for tokens, count in visits.items())
    entries = {one.entry for one in training}
    latents = [
        size
        for one in training
        for _ in one.variants()
        for size in (one.size, *one.control_sizes, *[one.size] * (family.takes == "first-frame"))
    ]
    prompts = {(one.entry, one.prompt("")) for one in training}
    captions = sum(len(entry.caption_variants()) for entry, _ in prompts)
    cache_bytes, encoding_s = encoding_costs(options, family, latents, captions, text_parameters)
    return SampleSizes(
        total / sum(visits.values()),
        max(visits),
        sum(tokens * tokens * count for tokens, count in visits.items()) / total,
        cache_bytes / len(entries),
        encoding_s / len(entries),
        "clips" if any(one.size.frames > 1 for one in training) else "images",
    )


def encoding_costs(
    options: Options, family: Family, sizes: Iterable[Size], captions: int, text_parameters: float
) -> tuple[float, float]:
    """The bytes that the caches take for these pictures and captions, and the seconds on a GPU."""
    width = next(filter(None, map(family.config.get, _TEXT_WIDTHS)), family.text_width)
    channels = family.vae_config.get("latent_channels") or family.vae_config.get("z_dim") or 16
    text_tokens = captions * ClipSettings.of(options, family).limit(family)
    counts = Counter(sizes).items()
    pixels = sum(n * size.width * size.height * size.frames for size, n in counts)
    tokens = sum(n * family.tokens(size) for size, n in counts)
    positions = tokens * (family.patch / family.vae_factor) ** 2
    latent_bytes = 8 * channels * positions  # A mean and a deviation in float32.
    text_bytes = (4 if options.dtype == "fp32" else 2) * text_tokens * width
    text_flops = 2 * (text_parameters or family.text_parameters) * text_tokens
    return (
        options.cache_latents * latent_bytes + options.cache_text_embeds * text_bytes,
        pixels / _PIXELS_PER_S + text_flops / _TEXT_FLOPS,
    )


def of_used_denoisers(sizes: Sizes, options: Options, family: Family) -> Sizes:
    """Without what the run does not load or train. Raises YetoError as `trained_denoisers`."""
    count = round(sizes.parameters / sizes.active)
    if family.denoisers:
        trained = len(trained_denoisers(options, family))
    else:  # The catalog does not say at which level two denoisers meet.
        given_range(options)
        if count == 1:
            refuse_denoiser_flag(options)
        trained = 1 if options.denoiser else count
    loaded = 1 if draws_samples(options) else trained / count
    return replace(
        sizes,
        parameters=loaded * sizes.parameters,
        unused_parameters=(1 - loaded) * sizes.parameters,
        block_linear=loaded * sizes.block_linear,
        adapter_width=trained / count * sizes.adapter_width,
    )


def denoiser_sizes(
    base: PipelineFolder, tensors: Mapping[str, tuple[int, ...]], tokens: int
) -> Sizes:
    family = base.family
    layers = block_layers(family, tensors, family.denoisers[0])
    if not layers:
        raise YetoError("E_MODEL", "the denoiser has no transformer blocks", base.id)
    count, parameters = len(family.denoisers), sum(map(math.prod, tensors.values()))
    sizes = Sizes(
        family.pipeline,
        "weights",
        tokens,
        parameters,
        parameters / count,
        len(by_block(family, layers)),
        Counter(inputs for _, inputs in layers.values()).most_common(1)[0][0],
        count * sum(map(math.prod, layers.values())),
        count * sum(sum(shape) for name, shape in layers.items() if may_have_adapter(name)),
        base.text_parameters(),
        family.frames > 1,
    )
    if family.denoiser == "unet":
        sizes = replace(sizes, layers=_unet_layers(family, tensors, sizes.hidden))
    return sizes


def _unet_layers(family: Family, tensors: Mapping[str, tuple[int, ...]], hidden: int) -> int:
    """So many blocks of the width `hidden` over all tokens keep as much for the backward pass.
    Each level has a quarter of the positions of the one above, and the first has four per token.
    A ResNet block counts like a transformer block."""
    deepest, values = len(family.config["block_out_channels"]) - 1, 0.0
    for name, shape in tensors.items():
        if found := re.fullmatch(r"unet\.(down|mid|up)_blocks?\.(\d*).*\.norm2\.weight", name):
            number = int(found[2] or 0)
            values += shape[0] * 4 / 4 ** (number if found[1] == "down" else deepest - number)
    return max(1, round(values / hidden))


def _loading_bytes(options: Options, family: Family, base: PipelineFolder | None) -> float:
    """The text encoders are in memory together, and then one denoiser at a time."""
    target, size = {"fp32": ("F32", 4), "fp16": ("F16", 2)}.get(options.dtype, ("BF16", 2))
    stored = base.stored if base else {}

    def copied(part: str, mapped: set[str]) -> int:
        tensors = stored.get(part, {}).items()  # Converters copy the parts of fused matrices.
        return sum(
            math.prod(one.shape)
            for name, one in tensors
            if one.dtype not in mapped or re.search(r"qkv\.|linear1\.", name)
        )

    text = family.text_parameters if family.text_is_cast or target != "BF16" else 0
    if base and base.text_parameters():
        text = sum(copied(part, {target}) for part in base.parts("text_encoder"))
    mapped = {target, "F32"} if options.base_quantization == "nf4" else {target}
    return size * max([text, *(copied(part, mapped) for part in family.denoisers)])


def _estimated(family: Family, tokens: int, known: Known) -> Sizes:
    """A block has 12 * hidden**2 parameters, and its six adapters 18 * hidden values per rank."""
    hidden = round((known.active * _WIDTH_PER_LAYER / 12) ** (1 / 3))
    layers = round(hidden / _WIDTH_PER_LAYER)
    adapters = 18 * hidden * layers * known.parameters / known.active
    if family.pipeline in _UNET_LAYERS:
        layers, hidden = _UNET_LAYERS[family.pipeline], _UNET_WIDTH
    counts = known.parameters, known.active, layers, hidden, _BLOCK_SHARE * known.parameters
    return Sizes(family.pipeline, "table", tokens, *counts, adapters, video=family.frames > 1)
