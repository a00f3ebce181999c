# SPDX-License-Identifier: Apache-2.0
"""Reads images with Pillow, upright and in 8-bit sRGB."""

import io
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pillow_heif
from PIL import ExifTags, Image, ImageCms, ImageOps

from yeto.errors import first_line
from yeto.media import _lost_content, hdr

PIXELS_MAX = 80_000_000
# Pillow goes by a file's content, and knows formats that run programs.
_IMAGE_FORMATS = ("JPEG", "PNG", "WEBP", "BMP", "TIFF", "GIF", "AVIF", "HEIF")

pillow_heif.register_heif_opener(thumbnails=False, depth_images=False, aux_images=False)


class MediaError(Exception):
    """A file that cannot be trained on. `rule` is one word for the reason."""

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(text)
        self.rule = rule


@contextmanager
def decoding() -> Iterator[None]:
    try:
        yield
    except MediaError:
        raise
    except Image.DecompressionBombError as error:
        raise MediaError("oversized", f"it has more than {PIXELS_MAX:,} pixels") from error
    except Image.UnidentifiedImageError as error:
        raise MediaError("broken", f"it is none of {', '.join(_IMAGE_FORMATS)}") from error
    except Exception as error:  # Decoders raise many kinds of errors for damaged files.
        reason = getattr(error, "strerror", None) or first_line(error)
        raise MediaError("broken", f"it cannot be decoded: {reason}") from error


def check_pixels(width: int, height: int) -> None:
    if width * height > PIXELS_MAX:
        raise MediaError("oversized", f"{width}x{height} is more than {PIXELS_MAX:,} pixels")


@contextmanager
def opened(path: Path | bytes) -> Iterator[Image.Image]:
    warnings.filterwarnings("ignore", module="PIL")
    Image.init()
    formats = [name for name in _IMAGE_FORMATS if name in Image.OPEN]
    file = io.BytesIO(path) if isinstance(path, bytes) else path
    with decoding(), Image.open(file, formats=formats) as stored:
        check_pixels(*stored.size)
        yield stored


def read_image(path: Path | bytes, on_white: bool = True) -> Image.Image:
    """Transparent areas become white, or else keep their stored colors. Raises MediaError."""
    with opened(path) as stored:
        return in_srgb(ImageOps.exif_transpose(stored), on_white)


class CheckedImage(NamedTuple):
    size: tuple[int, int]  # Upright.
    has_alpha: bool = False
    losses: _lost_content.Losses = _lost_content.Losses("", "")


def check_image(path: Path | bytes) -> CheckedImage:
    """Raises the errors of `read_image`, but converts only images that can lose content by that.
    A JPEG is decoded at an eighth of its size, which still reads all of it."""
    with opened(path) as stored:
        if stored.format in ("JPEG", "MPO"):
            width, height = stored.size
            is_turned = stored.getexif().get(ExifTags.Base.Orientation) in (5, 6, 7, 8)
            stored.draft(None, (1, 1))
            ImageOps.exif_transpose(stored, in_place=True)
            return CheckedImage((height, width) if is_turned else (width, height))
        # Pillow keeps only the high bytes of 16-bit color, and forgets that on loading.
        has_16_bits = any(";16" in str(tile[3]) for tile in getattr(stored, "tile", ()))
        upright, on_white = ImageOps.exif_transpose(stored), ""
        if upright.mode not in ("RGB", "L") or upright.has_transparency_data:
            on_white = _lost_content.on_white(upright, in_srgb(upright))
        always = _lost_content.in_values(upright, has_16_bits) or _lost_content.in_frames(stored)
        losses = _lost_content.Losses(always, on_white)
        return CheckedImage(upright.size, stored.has_transparency_data, losses)


def in_8_bits(image: Image.Image) -> Image.Image:
    if not image.mode.startswith(("I", "F")):
        return image
    top = _lost_content.white_value(image)  # Pillow would clip these at 255.
    values = np.nan_to_num(np.asarray(image, dtype=np.float32)).clip(0, top) * (255 / top)
    return Image.fromarray(values.round().astype(np.uint8))


def in_srgb(image: Image.Image, on_white: bool = True) -> Image.Image:
    profile, colors = image.info.get("icc_profile"), image.info.get("nclx_profile", {})
    image, alpha = in_8_bits(image), None
    if image.has_transparency_data:
        image = image.convert("RGBA")
        image, alpha = image.convert("RGB"), image.getchannel("A")
    if (transfer := colors.get("transfer_characteristics")) in (hdr.PQ, hdr.HLG):
        signal = np.asarray(image.convert("RGB"), np.float32) / 255
        image = hdr.tone_mapped(signal, transfer, colors["color_primaries"])
    elif profile and image.mode in ("RGB", "CMYK"):
        with suppress(ImageCms.PyCMSError):  # Viewers ignore a profile that does not fit, too.
            srgb = ImageCms.createProfile("sRGB")
            made = ImageCms.profileToProfile(image, io.BytesIO(profile), srgb, outputMode="RGB")
            image = made or image
    image = image.convert("RGB")
    if alpha is None or not on_white:
        return image
    return Image.composite(image, Image.new("RGB", image.size, "white"), alpha)
