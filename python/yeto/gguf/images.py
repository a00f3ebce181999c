# SPDX-License-Identifier: Apache-2.0
"""Gives llama.cpp the image size of training, and compares the length of a prompt with an image."""

import base64
import io
import json
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from yeto.errors import YetoError
from yeto.gguf.report import ImagePrompt
from yeto.gguf.request import Request
from yeto.gguf.server import Server
from yeto.gguf.tools import ToolError
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.text._image_limits import ImageLimits
from yeto.text.conversation import RowRefused
from yeto.text.processor import ImageProcessor
from yeto.text.render import Renderer
from yeto.text.tokenizer import optional_json

_SETTINGS = "processor_config.json"  # The converter prefers it to preprocessor_config.json.
_IMAGE_SIZE = (800, 600)
_QUESTION = {"type": "text", "text": "What is this?"}


def _settings(merged: Path) -> dict[str, Any]:
    """The image processor's, as the converter reads them."""
    whole = optional_json(merged / _SETTINGS)
    nested = whole.pop("image_processor", {})
    return {**optional_json(merged / "preprocessor_config.json"), **whole, **nested}


@contextmanager
def projector_source(merged: Path) -> Iterator[Path]:
    """The folder to convert. llama.cpp ignores SmolVLM's `do_image_splitting`, but it makes no
    tiles if their total size is 0."""
    settings = _settings(merged)
    if settings.get("do_image_splitting") is not False or "max_image_size" not in settings:
        yield merged
        return
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch, merged.name)
        folder.mkdir()
        for file in merged.iterdir():
            if file.name != _SETTINGS:
                (folder / file.name).symlink_to(file)
        (folder / _SETTINGS).write_text(json.dumps(settings | {"size": {"longest_edge": 0}}))
        yield folder


def server_flags(merged: Path) -> list[str]:
    """A projector cannot store Qwen's limits, which are numbers of pixels."""
    settings = _settings(merged)
    if not str(settings.get("image_processor_type")).startswith("Qwen2VL"):
        return []
    size = settings.get("size") or {}
    area = (settings.get("patch_size", 14) * settings.get("merge_size", 2)) ** 2
    flags = []
    for bound, edge in (("min", "shortest_edge"), ("max", "longest_edge")):
        if pixels := settings.get(f"{bound}_pixels") or size.get(edge):
            flags += [f"--image-{bound}-tokens", str(max(1, int(pixels // area)))]
    return flags


def compare_prompt(
    request: Request, chat: ChatTokenizer, server: Server, notes: list[str]
) -> ImagePrompt | None:
    """Adds a note if the lengths cannot be compared."""
    try:
        return ImagePrompt(_trained_length(request, chat), _served_length(server))
    except (YetoError, RowRefused, ToolError, ImportError) as error:
        notes.append(f"a prompt with an image could not be compared: {error}")
        return None


def _trained_length(request: Request, chat: ChatTokenizer) -> int:
    processor = ImageProcessor(request.merged, *ImageLimits.of(request.recipe))
    renderer = Renderer(chat.tokenizer.template or "", dict(chat.tokenizer.named))
    message = {"role": "user", "content": [{"type": "image"}, _QUESTION]}
    text = renderer.text([message], generation_prompt=True)
    return len(chat.encode(text.replace(processor.marker, processor.expansion(_IMAGE_SIZE))))


def _served_length(server: Server) -> int:
    from PIL import Image

    file = io.BytesIO()
    Image.new("RGB", _IMAGE_SIZE, "green").save(file, "PNG")
    url = "data:image/png;base64," + base64.b64encode(file.getvalue()).decode()
    message = {
        "role": "user",
        "content": [{"type": "image_url", "image_url": {"url": url}}, _QUESTION],
    }
    reply = server.post("/v1/chat/completions", messages=[message], max_tokens=1)
    return int(reply["usage"]["prompt_tokens"])
