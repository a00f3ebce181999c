# SPDX-License-Identifier: Apache-2.0
"""The images in a request to `yeto serve`. Each becomes a marked text before an API reads the
conversation, so that it keeps its place there, and in stored responses."""

import re
from typing import Any

from yeto.engines import ENGINES
from yeto.errors import YetoError
from yeto.inference.models import Models
from yeto.rl.agents.apis.base import Json, check, member
from yeto.text._image_limits import ImageLimits
from yeto.text.images import IMAGE_MARK, ImageReader, RowImage, checked_image
from yeto.text.tokenizer import optional_json

_IMAGES = "image", "image_url", "input_image"
_OTHER_MEDIA = "input_audio", "audio_url", "video_url", "file", "input_file", "document"
_LEFT_OUT = "(media left out)"  # As `yeto codex-traces` writes it.
# Unicode's noncharacters. APIs join the parts of a message with line breaks.
_MARKED = re.compile("(\n{0,2})\ufdd0(tool|user) ([^\ufdd1]*)\ufdd1(\n{0,2})")
_DATA_URL = re.compile("data:[^,]*;base64,")


def with_marked_images(body: Json) -> Json:
    """Raises YetoError (E_DATA) for a recording, video or file that is not a tool's result."""
    return body | {key: _marked(body[key], False) for key in ("messages", "input") if key in body}


def _marked(value: Any, of_tool: bool) -> Any:
    if isinstance(value, list):  # Claude Code sends what a tool has read beside its result.
        of_tool |= any(isinstance(one, dict) and one.get("type") == "tool_result" for one in value)
        return [_marked(one, of_tool) for one in value]
    if not isinstance(value, dict):
        return value
    kind = value.get("type")
    check("content", of_tool or kind not in _OTHER_MEDIA, f"text or images, not of the type {kind}")
    if kind in _IMAGES:
        return {
            "type": "text",
            "text": f"\ufdd0{'tool' if of_tool else 'user'} {_url(value)}\ufdd1",
        }
    of_tool |= value.get("role") == "tool" or "output" in value
    return value | {
        key: _marked(value[key], of_tool) for key in ("content", "output") if key in value
    }


def _url(part: Json) -> str:
    if (source := member(part, "source", dict, {})).get("type") == "base64":
        return f"data:;base64,{member(source, 'data', str)}"
    url = part.get("image_url")
    return member(url, "url", str) if isinstance(url, dict) else str(url)


class RequestImages:
    def __init__(self, models: Models) -> None:
        folder, engine = models.text.path, models.request.engine
        self.reader = ImageReader(folder, *ImageLimits.of(models.options.recipe))
        self.processor, self._refusal = None, ""
        if not optional_json(folder / "config.json").get("vision_config"):
            self._refusal = "this model takes only text"
        elif models.request.url:
            self._refusal = "a server at --url gets only token ids; serve without --url"
        elif not ENGINES[engine].takes_images(models.settings(models.sides[-1])):
            self._refusal = f"{engine} takes none for this model; serve with --engine hf"
        else:
            try:
                self.processor = self.reader.processor
            except YetoError as error:  # The model can still answer text.
                self._refusal = error.what

    def take(self, messages: list[Json]) -> tuple[list[Json], list[RowImage]]:
        """The messages with IMAGE_MARK for each image, and those. Raises YetoError, or RowRefused
        for an image that cannot be read."""
        files: list[RowImage] = []

        def taken(match: re.Match[str]) -> str:
            before, sender, url, after = match.groups()
            if self.processor is None:
                if sender == "tool":  # A refusal would end an agent's session.
                    return before + _LEFT_OUT + after
                raise YetoError("E_DATA", f"the request has an image, but {self._refusal}")
            check("an image", _DATA_URL.match(url), "given in base64; the server downloads nothing")
            place = {"name": str(len(files) + 1), "data": url.partition(",")[2]}
            files.append(checked_image(place, self.processor.expansion))
            return IMAGE_MARK

        return [one | {"content": _MARKED.sub(taken, one["content"])} for one in messages], files
