# SPDX-License-Identifier: Apache-2.0
"""The model families that Yeto knows, and that of --diffusion-adapter."""

import inspect
import runpy
from collections.abc import Mapping
from typing import Any

from yeto.errors import YetoError, first_line
from yeto.tasks.diffusion.families import (
    cogvideox,
    flux,
    flux2,
    hunyuan_video,
    krea2,
    ltx,
    qwen_image,
    stable_diffusion,
    wan,
    z_image,
)
from yeto.tasks.diffusion.family import Family

_KNOWN: list[type[Family]] = [
    stable_diffusion.StableDiffusion,
    stable_diffusion.StableDiffusionXL,
    stable_diffusion.StableDiffusion3,
    flux.Flux,
    flux.FluxKontext,
    flux2.Flux2,
    flux2.Flux2Klein,
    qwen_image.QwenImage,
    qwen_image.QwenImageEdit,
    qwen_image.QwenImageEditPlus,
    krea2.Krea2,
    z_image.ZImage,
    wan.Wan,
    wan.WanImageToVideo,
    ltx.Ltx,
    ltx.LtxImageToVideo,
    cogvideox.CogVideoX,
    cogvideox.CogVideoXImageToVideo,
    hunyuan_video.HunyuanVideo,
]
FAMILIES = {family.pipeline: family for family in _KNOWN}


def find_family(
    pipeline: str,
    configs: Mapping[str, Mapping[str, Any]],
    own_file: str | None = None,
    first_frame: bool = False,
) -> Family:
    """The family of a pipeline class, or the one in `own_file`. Raises YetoError."""
    kind = FAMILIES.get(pipeline) if own_file is None else _load(own_file)
    if kind is None:
        raise YetoError(
            "E_MODEL",
            f"the pipeline {pipeline} belongs to no supported model family",
            f"supported: {', '.join(FAMILIES)}",
            "describe it with --diffusion-adapter FILE.py",
        )
    family = kind(configs)
    if not first_frame:
        return family
    if (variant := family.image_to_video()) is None:
        hint = "remove --first-frame, or use the image-to-video model of this family"
        raise YetoError("E_CONFLICT", "this model cannot start from a first frame", pipeline, hint)
    return variant


def _load(file: str) -> type[Family]:
    hint = "the file must set FAMILY to a subclass of yeto.tasks.diffusion.family.Family"
    try:
        kind = runpy.run_path(file).get("FAMILY")
    except Exception as error:  # The user's code may raise anything.
        what = f"--diffusion-adapter cannot be loaded: {type(error).__name__}: {first_line(error)}"
        raise YetoError("E_CONFIG", what, file, hint) from error
    if not (isinstance(kind, type) and issubclass(kind, Family)):
        raise YetoError("E_CONFIG", "--diffusion-adapter defines no family", file, hint)
    missing = sorted(kind.__abstractmethods__) + ([] if hasattr(kind, "pipeline") else ["pipeline"])
    if missing or inspect.isabstract(kind):
        what = f"the family of --diffusion-adapter lacks {', '.join(missing)}"
        raise YetoError("E_CONFIG", what, file, hint)
    return kind
