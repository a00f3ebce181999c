# SPDX-License-Identifier: Apache-2.0
"""Saves the Pillow images of rows as files, without loss."""

import hashlib
import io
from contextlib import suppress
from pathlib import Path
from typing import Any

from PIL import ExifTags, Image, ImageFile

# The compressed formats that training reads.
_SUFFIXES = {
    "JPEG": "jpg", "MPO": "jpg", "PNG": "png", "WEBP": "webp", "AVIF": "avif", "HEIF": "heic",
}  # fmt: skip


def save_image(image: Image.Image, folder: Path) -> str:
    """The name of its file in `folder`. An unchanged image keeps the bytes of its own file, and
    any other becomes a PNG. Raises ValueError if Pillow cannot read or encode it."""
    if content := _original_file(image):
        suffix = _SUFFIXES[image.format or ""]
    else:
        content, suffix = _png(image), "png"
    name = f"{hashlib.sha256(content).hexdigest()[:32]}.{suffix}"
    (folder / name).write_bytes(content)
    return name


def _png(image: Image.Image) -> bytes:
    if getattr(image, "tile", None) and getattr(image, "fp", None) is None:
        raise ValueError("the image's file was closed before it was loaded")
    try:
        plain = image.convert("RGB") if image.mode in ("CMYK", "YCbCr") else image
        plain.save(png := io.BytesIO(), "PNG", exif=image.getexif())
    except OSError as error:
        raise ValueError(error) from None
    return png.getvalue()


def _original_file(image: Any) -> bytes | None:
    """None unless opening these bytes gives the same image."""
    if image.format not in _SUFFIXES or ImageFile.LOAD_TRUNCATED_IMAGES:
        return None  # Training would refuse a truncated file that the caller can read.
    with suppress(OSError, ValueError, AttributeError):
        # Every edit loads the pixels first, which empties `tile`.
        is_loaded = not image.tile
        if is_loaded:
            content = Path(image.filename).read_bytes()
        else:  # By now its path may name another file.
            image.fp.seek(0)
            content = image.fp.read()
        with Image.open(io.BytesIO(content)) as original:
            is_still = original.format == "MPO" or not getattr(original, "is_animated", False)
            if is_still and _state(image, is_loaded) == _state(original, is_loaded):
                return content
    return None


def _state(image: Any, with_pixels: bool) -> tuple[object, ...]:
    """All that decides how it looks. Without pixels, that includes how they will be decoded."""
    if with_pixels:
        pixels = image.tobytes(), image.getpalette(None)
    else:
        pixels = image.tile, image.palette and image.palette.palette
    # A PNG's getexif() loads it. So while it is not loaded, nobody has changed its EXIF.
    would_load = not with_pixels and image.format == "PNG" and "exif" not in image.info
    orientation = None if would_load else image.getexif().get(ExifTags.Base.Orientation)
    return image.format, image.mode, image.size, image.tell(), image.info, orientation, pixels
