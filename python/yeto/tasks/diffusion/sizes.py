# SPDX-License-Identifier: Apache-2.0
"""What the planner needs to know of a diffusion job. Needs neither PyTorch nor the weights."""

import math
import re
from collections import Counter
from dataclasses import dataclass

from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.tasks.diffusion.buckets import Buckets
from yeto.tasks.diffusion.families import find_family
from yeto.tasks.diffusion.family import Family
from yeto.tasks.diffusion.pipeline_folder import Choice, open_pipeline
from yeto.tasks.diffusion.targets import block_layers, may_have_adapter

# Typical of large diffusion transformers, for a model of which only the size is known.
_WIDTH_PER_LAYER = 80
_BLOCK_SHARE = 0.98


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
    tokens: int  # Of the largest sample, with those of its caption and control image.
    parameters: float
    active: float
    layers: int
    hidden: int
    block_linear: float  # The parameters that --base-quantization nf4 packs.
    adapter_width: float  # Trained values per unit of rank.
    text_parameters: float = 0  # Of the text encoders, if known.
    video: bool = False


def find_sizes(options: Options, known: Known | None, offline: bool) -> Sizes:
    """From the headers of the weight files, or else from the catalog. Raises YetoError."""
    try:
        base = open_pipeline(Choice.of(options), fetch_weights=False, offline=offline)
        family, tensors = base.family, base.tensors
        if not tensors:
            from yeto.bridge import hub

            tensors = hub.tensor_shapes(base.id, str(base.revision), family.denoisers, offline)
    except YetoError as error:
        if known is None or error.code not in ("E_UNREACHABLE", "E_CREDENTIALS", "E_NOT_FOUND"):
            raise
        family = find_family(known.pipeline, {}, options.diffusion_adapter)
        return _estimated(family, _tokens(options, family), known)
    layers = block_layers(family, tensors, family.denoisers[0])
    if not layers:
        raise YetoError("E_MODEL", "the denoiser has no transformer blocks", options.model)
    blocks = {found[0] for name in layers if (found := re.match(f".*?({family.blocks})", name))}
    count, parameters = len(family.denoisers), sum(map(math.prod, tensors.values()))
    return Sizes(
        family.pipeline,
        "weights",
        _tokens(options, family),
        parameters,
        parameters / count,
        len(blocks),
        Counter(inputs for _, inputs in layers.values()).most_common(1)[0][0],
        count * sum(map(math.prod, layers.values())),
        count * sum(sum(shape) for name, shape in layers.items() if may_have_adapter(name)),
        base.text_parameters(),
        family.frames > 1,
    )


def _tokens(options: Options, family: Family) -> int:
    own = family.tokens(Buckets(options, family).largest[-1])
    return own * (2 if family.takes == "control" else 1) + family.text_tokens


def _estimated(family: Family, tokens: int, known: Known) -> Sizes:
    """A block has 12 * hidden**2 parameters, and its six adapters 18 * hidden values per rank."""
    hidden = round((known.active * _WIDTH_PER_LAYER / 12) ** (1 / 3))
    layers = round(hidden / _WIDTH_PER_LAYER)
    adapters = 18 * hidden * layers * known.parameters / known.active
    counts = known.parameters, known.active, layers, hidden, _BLOCK_SHARE * known.parameters
    return Sizes(family.pipeline, "table", tokens, *counts, adapters, video=family.frames > 1)
