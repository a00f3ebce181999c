# SPDX-License-Identifier: Apache-2.0
"""Reads images with Pillow and clips with PyAV, upright and in 8-bit sRGB, and writes them."""

import io
import re
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, ImageCms, ImageOps

from yeto.errors import first_line
from yeto.tasks.diffusion.family import Size

PIXELS_MAX = 80_000_000
CLIP_SECONDS_MAX = 600
CAPTION_SUFFIXES = (".txt", ".caption")
TABLE_SUFFIXES = (".jsonl", ".csv", ".parquet", ".arrow")
CLIP_SUFFIXES = (".mp4", ".m4v", ".mov", ".mkv", ".webm", ".avi", ".mpg", ".mpeg")
# Both libraries go by a file's content, and know formats that run programs or name other files.
_IMAGE_FORMATS = ("JPEG", "PNG", "WEBP", "BMP", "TIFF", "GIF", "AVIF")
_CLIP_FORMATS = "mov,matroska,avi,mpeg,mpegts,gif"


class MediaError(Exception):
    """A file that cannot be trained on. `rule` is one word for the reason."""

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(text)
        self.rule = rule


@dataclass(frozen=True)
class Probe:
    width: int
    height: int
    seconds: float = 0  # 0 for a still image.


@contextmanager
def _decoding() -> Iterator[None]:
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


def _check_pixels(width: int, height: int) -> None:
    if width * height > PIXELS_MAX:
        raise MediaError("oversized", f"{width}x{height} is more than {PIXELS_MAX:,} pixels")


def read_image(path: Path) -> Image.Image:
    """Transparent areas become white. Raises MediaError."""
    warnings.filterwarnings("ignore", module="PIL")
    Image.init()
    formats = [name for name in _IMAGE_FORMATS if name in Image.OPEN]
    with _decoding(), Image.open(path, formats=formats) as stored:
        _check_pixels(*stored.size)
        image = ImageOps.exif_transpose(stored)
        profile = image.info.get("icc_profile")
        if image.mode.startswith(("I", "F")):  # Pillow would clip these at 255.
            top = 1 if image.mode == "F" else 65535
            values = np.asarray(image, dtype=np.float32) * (255 / top)
            image = Image.fromarray(values.round().clip(0, 255).astype(np.uint8))
        alpha = None
        if image.has_transparency_data:
            image = image.convert("RGBA")
            image, alpha = image.convert("RGB"), image.getchannel("A")
        if profile and image.mode in ("RGB", "CMYK"):
            with suppress(ImageCms.PyCMSError):  # Viewers ignore a profile that does not fit, too.
                srgb = ImageCms.createProfile("sRGB")
                made = ImageCms.profileToProfile(image, io.BytesIO(profile), srgb, outputMode="RGB")
                image = made or image
        image = image.convert("RGB")
        if alpha is None:
            return image
        return Image.composite(image, Image.new("RGB", image.size, "white"), alpha)


@contextmanager
def _video(path: Path) -> Iterator[tuple[Any, Any]]:
    import av

    only = {"format_whitelist": _CLIP_FORMATS}
    with _decoding(), open(path, "rb") as file, av.open(file, container_options=only) as container:
        if not container.streams.video:
            raise MediaError("broken", "it has no video stream")
        stream = container.streams.video[0]
        _check_pixels(stream.width, stream.height)
        yield container, stream


def _timed(container: Any, stream: Any) -> Iterator[tuple[float, float, Any]]:
    """Each frame, after the seconds at which it begins and ends."""
    usual, end = 1 / (stream.guessed_rate or 25), 0.0
    for frame in container.decode(stream):
        begin = end
        if frame.pts is not None:
            begin = float((frame.pts - (stream.start_time or 0)) * stream.time_base)
        end = begin + float(frame.duration * stream.time_base if frame.duration else usual)
        yield begin, end, frame


def _upright(frame: Any, stream: Any) -> Image.Image:
    image: Image.Image = frame.to_image()
    if (aspect := stream.sample_aspect_ratio or 1) != 1:
        image = image.resize((round(image.width * aspect), image.height), Image.Resampling.LANCZOS)
    return image.rotate(frame.rotation, expand=True) if frame.rotation else image


def _stated_seconds(stream: Any) -> float:
    """Matroska keeps a stream's length in a tag. The container's may be that of longer audio."""
    if tag := re.fullmatch(r"(\d+):(\d+):(\d+\.?\d*)", stream.metadata.get("DURATION", "")):
        seconds = 3600 * int(tag[1]) + 60 * int(tag[2]) + float(tag[3])
        return seconds - float((stream.start_time or 0) * stream.time_base)
    return float((stream.duration or 0) * stream.time_base)


def probe_clip(path: Path) -> Probe:
    """Decodes all of it, so that damage shows before training. Raises MediaError."""
    too_long = MediaError("oversized", f"it is longer than {CLIP_SECONDS_MAX} s; cut it into clips")
    with _video(path) as (container, stream):
        if (container.duration or 0) > CLIP_SECONDS_MAX * 1_000_000:
            raise too_long
        first, count, end = None, 0, 0.0
        for _, end, frame in _timed(container, stream):
            first, count = first or _upright(frame, stream), count + 1
            if end > CLIP_SECONDS_MAX:
                raise too_long
        stated = _stated_seconds(stream)
        if first is None or end < 0.9 * stated - 0.2:
            raise MediaError("broken", f"it ends after {end:.1f} of {stated:.1f} s")
        return Probe(first.width, first.height, end if count > 1 else 0)


def read_clip(path: Path, times: Sequence[float], seek: bool = True) -> Iterator[Image.Image]:
    """The frames that are shown at these ascending seconds. Raises MediaError."""
    wanted = [time + 1e-3 for time in times]  # Many containers round their times to milliseconds.
    with _video(path) as (container, stream):
        if seek := seek and times[0] > 0:
            container.seek(
                int(times[0] / stream.time_base) + (stream.start_time or 0), stream=stream
            )
        shown = None
        for begin, _, frame in _timed(container, stream):
            if shown is None and seek and begin > wanted[0]:
                break  # This container seeks past the time.
            while shown is not None and wanted and wanted[0] < begin:
                del wanted[0]
                yield _upright(shown, stream)
            if not wanted:
                return
            shown = frame
        if shown is not None:
            yield from [_upright(shown, stream)] * len(wanted)
            return
    if not seek:
        raise MediaError("broken", "it has no frames")
    yield from read_clip(path, times, seek=False)


def resized(image: Image.Image, size: Size, mode: str = "crop") -> Image.Image:
    """`mode` is crop or stretch."""
    if mode == "crop":
        return ImageOps.fit(image, (size.width, size.height), Image.Resampling.LANCZOS)
    return image.resize((size.width, size.height), Image.Resampling.LANCZOS)


def write_clip(path: Path, frames: Sequence[Image.Image], fps: float) -> None:
    """H.264 in an MP4 file, which browsers and phones play."""
    import av

    with open(path, "wb") as file, av.open(file, "w", format="mp4") as container:
        stream = container.add_stream("libx264", rate=Fraction(fps).limit_denominator(1001))
        stream.width, stream.height = frames[0].size
        stream.pix_fmt, stream.options = "yuv420p", {"crf": "17"}
        for frame in frames:
            container.mux(stream.encode(av.VideoFrame.from_image(frame)))
        container.mux(stream.encode())
