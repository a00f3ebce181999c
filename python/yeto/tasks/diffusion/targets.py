# SPDX-License-Identifier: Apache-2.0
"""Which layers of a denoiser get an adapter, from the shapes of its stored tensors."""

import re
from collections.abc import Mapping

from yeto.learner import targets
from yeto.tasks.diffusion.family import Family
from yeto.tasks.diffusion.pipeline_folder import PipelineFolder

# These layers see the time step, and not the tokens.
_MODULATION = re.compile(r"norm|_mod\b|modulation")


def block_layers(
    family: Family, tensors: Mapping[str, tuple[int, ...]], denoiser: str
) -> dict[str, tuple[int, ...]]:
    """The linear layers in the denoiser's blocks, with their numbers of outputs and inputs."""
    pattern = re.compile(rf"{denoiser}\.(.*)\.weight")
    found = ((pattern.fullmatch(name), shape) for name, shape in tensors.items() if len(shape) == 2)
    return {name[1]: shape for name, shape in found if name and re.search(family.blocks, name[1])}


def may_have_adapter(layer: str) -> bool:
    return not _MODULATION.search(layer)


def choose_targets(flag: str, base: PipelineFolder, denoiser: str) -> list[str]:
    """Full module names, for --lora-targets. Raises YetoError (E_MODEL)."""
    layers = sorted(filter(may_have_adapter, block_layers(base.family, base.tensors, denoiser)))
    if flag in ("auto", "all-linear") and layers:
        return layers
    chosen = targets.resolve(flag, layers)
    return [name for name in layers if targets.matches(chosen, name)]
