# SPDX-License-Identifier: Apache-2.0
"""Which layers of a denoiser get an adapter, from the shapes of its stored tensors."""

import re
from collections.abc import Iterable, Mapping

from yeto.learner.model import targets
from yeto.tasks.diffusion.export import original_name
from yeto.tasks.diffusion.family import Family
from yeto.tasks.diffusion.pipeline_folder import PipelineFolder

# These layers see the time step, and not the tokens.
_MODULATION = re.compile(r"norm|_mod\b|modulation")


def linear_layers(
    tensors: Mapping[str, tuple[int, ...]], denoiser: str
) -> dict[str, tuple[int, ...]]:
    """Those of the denoiser, with their numbers of outputs and inputs."""
    pattern = re.compile(rf"{denoiser}\.(.*)\.weight")
    found = ((pattern.fullmatch(name), shape) for name, shape in tensors.items() if len(shape) == 2)
    return {name[1]: shape for name, shape in found if name}


def block_layers(
    family: Family, tensors: Mapping[str, tuple[int, ...]], denoiser: str
) -> dict[str, tuple[int, ...]]:
    """The linear layers in the denoiser's blocks."""
    layers = linear_layers(tensors, denoiser)
    return {name: shape for name, shape in layers.items() if re.search(family.blocks, name)}


def by_block(family: Family, layers: Iterable[str]) -> dict[str, list[str]]:
    """These `block_layers`, by the name of their block."""
    blocks: dict[str, list[str]] = {}
    for name in layers:
        if found := re.match(f".*?({family.blocks})", name):
            blocks.setdefault(found[0].rstrip("."), []).append(name)
    return blocks


def may_have_adapter(layer: str) -> bool:
    return not _MODULATION.search(layer)


def trainable_layers(
    family: Family, tensors: Mapping[str, tuple[int, ...]], denoiser: str
) -> dict[str, tuple[int, ...]]:
    """Also those that only other trainers adapt by default, if every export style has a name for
    them: modulation, and the projections around a UNet's blocks."""
    blocks, names = block_layers(family, tensors, denoiser), family.names_for("kohya")
    return {
        name: shape
        for name, shape in linear_layers(tensors, denoiser).items()
        if (name in blocks or ".attentions." in name)
        and (may_have_adapter(name) or not names or original_name(name, names))
    }


def choose_targets(flag: str, base: PipelineFolder, denoiser: str) -> list[str]:
    """Full module names, for --lora-targets. Raises YetoError (E_MODEL)."""
    layers = sorted(filter(may_have_adapter, block_layers(base.family, base.tensors, denoiser)))
    if flag in ("auto", "all-linear") and layers:
        return layers
    named = set(flag.split(","))
    if (
        named - set(layers)
        and named <= trainable_layers(base.family, base.tensors, denoiser).keys()
    ):
        return sorted(named)
    if flag == "attention":
        # A UNet's feed-forward layers lie below a module `attentions` too.
        layers = [name for name in layers if ".ff." not in name]
    chosen = targets.resolve(flag, layers)
    return [name for name in layers if targets.matches(chosen, name)]
