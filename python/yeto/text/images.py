# SPDX-License-Identifier: Apache-2.0
"""The images of a row: loads and checks them, and expands their placeholders.

`src/yeto/data/rows/images.cc` finds them, and decides which files and URLs a row may name. In the
content of a message an image is a key between two NUL characters. The row's `images` has, by key,
its `name` and one of `path` (hex digits), `data` (base64), or `url` with a `limit` in bytes.
"""

import base64
import hashlib
import os
import re
import time
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from yeto.errors import YetoError, install_hint
from yeto.json_text import parse_json
from yeto.text.conversation import IMAGE_MARK as IMAGE_MARK
from yeto.text.conversation import Message, RowRefused
from yeto.text.conversation import with_parts as with_parts
from yeto.text.processor import ImageInput, ImageProcessor, image_refusal
from yeto.text.tokenizer import PROCESSOR_FILES, optional_json, tree_digest

RULE = "image"
_KEY = re.compile("\0([0-9a-f]{64})\0")
_DOWNLOAD_TRIES = 3
_DOWNLOAD_TIMEOUT_S = 20


class RowImage(NamedTuple):
    data: bytes  # The file as it is stored.
    size: tuple[int, int]  # Width and height after EXIF rotation.
    expansion: str  # The text that replaces its placeholder.
    note: str = ""  # What it loses in conversion.

    @property
    def key(self) -> str:
        return hashlib.sha256(self.data).hexdigest()


class ImageReader:
    """Reads images for the model in a folder. Its processor is loaded at the first image, so text
    needs neither Pillow nor Transformers. Methods raise RowRefused."""

    def __init__(
        self,
        folder: Path | str,
        max_tokens: int | str | None = None,
        max_pixels: int | None = None,
        conventions: str | None = None,
    ) -> None:
        """The limits are those of `ImageProcessor`."""
        self._folder = Path(folder)
        self._max_tokens = max_tokens
        self._max_pixels = max_pixels
        self._conventions = conventions

    @cached_property
    def refusal(self) -> str:
        """Why the model takes no images; empty if it does."""
        return image_refusal(optional_json(self._folder / "config.json"))

    @cached_property
    def digest(self) -> str:
        """Of the processor's settings."""
        names = [name for name in PROCESSOR_FILES if (self._folder / name).is_file()]
        settings = f"{tree_digest(self._folder, names)} {self._max_tokens}"
        if self._max_pixels or self._conventions:
            settings += f" {self._max_pixels} {self._conventions}"
        return hashlib.sha256(settings.encode()).hexdigest()

    @cached_property
    def processor(self) -> ImageProcessor:
        """Raises YetoError, because no row is at fault."""
        try:
            import yeto.media.images  # noqa: F401

            return ImageProcessor(
                self._folder, self._max_tokens, self._max_pixels, self._conventions
            )
        except ImportError as error:
            what = f"images need the package {error.name}"
            raise YetoError("E_SETUP", what, hint=install_hint("launcher")) from error

    def read(
        self, messages: list[Message], places: dict[str, Any]
    ) -> tuple[list[Message], list[RowImage]]:
        """The messages with IMAGE_MARK for each image, and these images in order."""
        keys = [key for message in messages for key in _KEY.findall(message["content"])]
        images = [self._image(places[key]) for key in keys]
        return [
            {**one, "content": _KEY.sub(IMAGE_MARK, one["content"])} for one in messages
        ], images

    def expand(self, text: str, images: Sequence[RowImage]) -> tuple[str, list[tuple[int, int]]]:
        """A rendered text with its placeholders expanded, and the characters of each image."""
        marker = self.processor.marker
        out, *following = text.split(marker)
        if len(following) != len(images):
            raise RowRefused(
                RULE,
                f"the chat template writes {marker} {len(following)} times for {len(images)} "
                "images; use the model's own template, and put images into user messages",
            )
        ranges = []
        for image, after in zip(images, following, strict=True):
            ranges.append((len(out), len(out) + len(image.expansion)))
            out += image.expansion + after
        return out, ranges

    def check_tokens(self, ids: Sequence[int], images: Sequence[RowImage]) -> None:
        """A token that a message spells would take the place of a part of an image."""
        wanted = sum(self.processor.tokens(image.size) for image in images)
        if (found := ids.count(self.processor.token_id)) != wanted:
            raise RowRefused(
                RULE, f"the row has {found} image tokens, but its images have {wanted}"
            )

    def input(self, image: RowImage) -> ImageInput:
        return self.stored_input(image.key, image.size, lambda: image.data)

    def stored_input(
        self, key: str, size: tuple[int, int], data: Callable[[], bytes]
    ) -> ImageInput:
        """What a model gets. The file is fetched and decoded only if its pixels are needed."""
        from yeto.media.images import read_image

        return self.processor.image(key, size, lambda: read_image(data()))

    def _image(self, place: dict[str, Any]) -> RowImage:
        if self.refusal:
            raise RowRefused("media", f"the row has an image, but {self.refusal}")
        return checked_image(place, self.processor.expansion)


def checked_image(place: dict[str, Any], expansion: Callable[[tuple[int, int]], str]) -> RowImage:
    from yeto.media.images import MediaError, check_image

    try:
        data = _load(place)
        size, _, losses = check_image(data)
        loss = losses.always or losses.on_white
        note = f"the image {place['name']} {loss}" if loss else ""
        return RowImage(data, size, expansion(size), note)
    except MediaError as error:
        problem = f"is {error.rule}: {error}"
    except OSError as error:
        problem = f"cannot be read: {error.strerror or error}"
    except ValueError as error:
        problem = f"cannot be used: {error}"
    raise RowRefused(RULE, f"the image {place['name']} {problem}")


def prompt_images(
    prompt: Any, found: dict[str, Any], reader: ImageReader
) -> tuple[list[Message], list[RowImage]]:
    """As `ImageReader.read`, for an RL prompt and what `read_prompts` found beside it."""
    if "error" in found:
        raise RowRefused(RULE, found["error"])
    messages, images = reader.read(found["messages"], found["images"])
    if not found["is_chat"]:
        return messages, images
    written = parse_json(prompt) if isinstance(prompt, str) else prompt
    if len(written) != len(messages):
        raise RowRefused(RULE, "give each tool result of a prompt with images a message of its own")
    # Everything but the content stays as the row has it, as in a prompt without images.
    kept = ({k: v for k, v in one.items() if k not in ("image", "images")} for one in written)
    pairs = zip(kept, messages, strict=True)
    return [own | {"content": read["content"]} for own, read in pairs], images


def _load(place: dict[str, Any]) -> bytes:
    if "path" in place:
        return Path(os.fsdecode(bytes.fromhex(place["path"]))).read_bytes()
    if "data" in place:
        return base64.b64decode(place["data"] + "==", altchars="-_")
    data = _download(place["url"], place["limit"] + 1)
    if len(data) > place["limit"]:
        raise ValueError(f"it has more than {place['limit']:,} bytes (--max-row-bytes)")
    return data


def _download(url: str, bytes_max: int) -> bytes:
    """Raises OSError, whose text leaves out the URL because it may hold a token."""
    from http.client import HTTPException, IncompleteRead
    from urllib.error import HTTPError
    from urllib.parse import quote
    from urllib.request import Request, urlopen

    for attempt in range(_DOWNLOAD_TRIES):
        time.sleep(attempt)
        try:
            request = Request(quote(url, "%/:=&?#+!$,;'@()*[]"), headers={"User-Agent": "yeto"})
            with urlopen(request, timeout=_DOWNLOAD_TIMEOUT_S) as response:
                data = bytes(response.read(bytes_max))
                if response.length and len(data) < bytes_max:  # A limited read does not raise this.
                    raise IncompleteRead(data)
                return data
        except HTTPError as error:
            problem = f"HTTP status {error.code}"
            error.close()
            if error.code < 500 and error.code != 429:
                break
        except (OSError, HTTPException, ValueError) as error:
            problem = str(getattr(error, "reason", type(error).__name__))
    raise OSError(problem)
