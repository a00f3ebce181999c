# SPDX-License-Identifier: Apache-2.0
"""What `yeto diffusion sample` is asked for, checked without loading the model."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from PIL.Image import Image

from yeto.errors import YetoError
from yeto.learner.private_text import kept_folder, kept_text
from yeto.tasks.diffusion import adapter, media
from yeto.tasks.diffusion.buckets import check_size, with_aspect
from yeto.tasks.diffusion.family import Size
from yeto.tasks.diffusion.pipeline_folder import Choice, PipelineFolder, open_pipeline


@dataclass(frozen=True)
class Request:
    """The flags of the command."""

    adapter: str
    prompt: list[str]
    negative_prompt: str | None = None
    image: str | None = None
    model: str | None = None
    diffusion_adapter: str | None = None
    strength: float = 1
    count: int = 1
    seed: int = 0
    steps: int = 30
    guidance: float | None = None
    height: int | None = None
    width: int | None = None
    num_frames: int | None = None
    fps: float | None = None
    dtype: str = "auto"
    base_quantization: str = "none"
    device: str = "auto"
    model_file: list[str] | None = None


@dataclass(frozen=True)
class Job:
    """A request with its defaults filled in from the adapter."""

    base: PipelineFolder
    prompts: list[str]
    size: Size
    fps: float
    image: Image | None


def check_request(request: Request, fetch_weights: bool, revision: str | None = None) -> Job:
    """Raises YetoError."""
    settings = adapter.read_settings(Path(request.adapter))
    if settings.own_family and request.diffusion_adapter is None:
        what = "the adapter was trained with --diffusion-adapter"
        raise YetoError("E_USAGE", what, request.adapter, "pass the same file again")
    if request.model is None:
        revision = settings.model_revision
    model = request.model or kept_folder(settings.model_path) or settings.model
    family_file = request.diffusion_adapter
    files = request.model_file or (() if request.model else _model_files(settings))
    objective = settings.prediction_type, settings.zero_terminal_snr
    choice = Choice(model, revision, family_file, settings.first_frame, files, *objective)
    base = open_pipeline(choice, fetch_weights=fetch_weights)
    family = base.family
    if family.pipeline != settings.pipeline:
        what = f"the adapter is for a {settings.pipeline}, but the model is a {family.pipeline}"
        raise YetoError("E_MODEL", what, model, f"use a model like {settings.model}")
    size = Size(
        request.width or settings.width,
        request.height or settings.height,
        request.num_frames or settings.frames,
    )
    check_size(family, size)
    image = _image(request, base)
    if image and family.aligns_controls and not (request.width or request.height):
        size = size if family.fixed_size else with_aspect(size, family, image.width / image.height)
    if request.negative_prompt and not family.takes_negative_prompt:
        what = "this model is guidance-distilled, and takes no negative prompt"
        raise YetoError("E_CONFLICT", what, hint="remove --negative-prompt")
    if request.fps and family.frames == 1:
        raise YetoError("E_CONFLICT", "--fps needs a video model", hint="remove it")
    prompts = [fill_trigger(prompt, settings.trigger_word) for prompt in request.prompt]
    if image:
        with _image_errors(request):
            own = family.control_size(Size(*image.size), size)
        image = media.resized_control(image, family, own, "crop")
    return Job(base, prompts, size, request.fps or settings.fps, image)


def _model_files(settings: adapter.Settings) -> list[str]:
    files = [path for path in map(kept_text, settings.model_files) if path]
    if len(files) < len(settings.model_files):
        what = "the adapter was trained with --model-file on another machine"
        raise YetoError("E_USAGE", what, hint="pass the files that base.id of its manifest names")
    return files


def fill_trigger(prompt: str, trigger: str | None) -> str:
    return prompt.replace("[trigger]", trigger) if trigger else prompt


def file_stem(number: int, prompt: str, seed: int) -> str:
    words = re.sub(r"[^a-z0-9]+", "-", prompt.lower())[:40].strip("-")
    return "-".join(filter(None, [f"{number:02}", words, f"seed{seed}"]))


def _image(request: Request, base: PipelineFolder) -> Image | None:
    takes = base.family.takes
    if request.image is None:
        if takes in ("control", "first-frame"):
            what = f"this model needs a {'control image' if takes == 'control' else 'first frame'}"
            raise YetoError("E_USAGE", what, hint="add --image FILE")
        return None
    if not takes:
        raise YetoError("E_CONFLICT", "this model takes no image", hint="remove --image")
    with _image_errors(request):
        return media.read_image(Path(request.image))


@contextmanager
def _image_errors(request: Request) -> Iterator[None]:
    try:
        yield
    except media.MediaError as error:
        hint = "pad it or crop it" if error.rule == "control" else "use a PNG or JPEG"
        raise YetoError("E_DATA", f"--image: {error}", request.image or "", hint) from error
