# SPDX-License-Identifier: Apache-2.0
"""Reads images with Pillow and clips with PyAV, upright and in 8-bit sRGB, and writes them."""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, ImageChops, ImageOps, ImageSequence

from yeto.media import _lost_content, hdr
from yeto.media.images import PIXELS_MAX as PIXELS_MAX
from yeto.media.images import MediaError as MediaError
from yeto.media.images import check_image, check_pixels, decoding, in_8_bits, in_srgb, opened
from yeto.media.images import read_image as read_image
from yeto.tasks.diffusion.family import Family, Size

CLIP_SECONDS_MAX = 600
CAPTION_SUFFIXES = (".txt", ".caption")
TABLE_SUFFIXES = (".jsonl", ".csv", ".parquet", ".arrow")
CLIP_SUFFIXES = (".mp4", ".m4v", ".mov", ".mkv", ".webm", ".avi", ".mpg", ".mpeg")
# PyAV goes by a file's content, and knows formats that name other files.
_CLIP_FORMATS = "mov,matroska,avi,mpeg,mpegts,gif"
_NEAR = 16  # So many of the 256 levels count as black, and as many as white.


@dataclass(frozen=True)
class Probe:
    width: int
    height: int
    seconds: float = 0  # 0 for a still image.
    is_hdr: bool = False  # A clip in HLG or PQ, which is to be tone-mapped.
    has_alpha: bool = False
    is_dark: bool = False  # A mask that hides everything, as labels of 0 and 1 do.
    loss: str = ""  # What it loses in conversion.
    loss_on_white: str = ""  # The same, only if transparent areas are made white.
    frames: int = 1  # As stored.


def probe_image(path: Path) -> Probe:
    """Decodes all of it. Raises MediaError."""
    size, has_alpha, losses = check_image(path)
    return Probe(*size, has_alpha=has_alpha, loss=losses.always, loss_on_white=losses.on_white)


def probe_mask(path: Path) -> Probe:
    """As `probe_image`, and with `is_dark`."""
    is_dark = not any(read_image(path).getchannel("R").histogram()[_NEAR:])
    return replace(probe_image(path), is_dark=is_dark)


def read_mask(path: Path, only_alpha: bool) -> Image.Image:
    """Mode L: red, which kohya reads; but of a cutout its alpha channel."""
    with opened(path) as stored:
        image = in_8_bits(ImageOps.exif_transpose(stored)).convert("RGBA")
        red, alpha = image.getchannel("R"), image.getchannel("A")
        visible = red.histogram(alpha)
        black, white = sum(visible[:_NEAR]), sum(visible[-_NEAR:])
        is_painted = black and white and black + white > 0.8 * sum(visible)
        is_cutout = any(alpha.histogram()[:128]) and not is_painted
        return alpha if only_alpha or is_cutout else ImageChops.multiply(red, alpha)


def is_animation(path: Path) -> bool:
    """Whether it is a WebP, PNG or AVIF file with several frames, which Pillow reads."""
    with suppress(MediaError), opened(path) as stored:
        return stored.format in ("WEBP", "PNG", "AVIF") and getattr(stored, "is_animated", False)
    return False


def _animation(path: Path) -> Iterator[tuple[float, Image.Image]]:
    """Each frame, after the second at which it ends. One without a duration lasts 0.1 s."""
    with opened(path) as stored:
        end = 0.0
        for frame in ImageSequence.Iterator(stored):
            image = ImageOps.exif_transpose(frame)  # Decoding sets the duration.
            end += (frame.info.get("duration") or 100) / 1000
            yield end, image


@contextmanager
def _video(path: Path) -> Iterator[tuple[Any, Any]]:
    import av

    only = {"format_whitelist": _CLIP_FORMATS}
    with decoding(), open(path, "rb") as file, av.open(file, container_options=only) as container:
        if not container.streams.video:
            raise MediaError("broken", "it has no video stream")
        stream = container.streams.video[0]
        check_pixels(stream.width, stream.height)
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


def _is_hdr(stream: Any) -> bool:
    return stream.codec_context.color_trc in (hdr.PQ, hdr.HLG)


def _upright(frame: Any, stream: Any, tone_map: bool = False) -> Image.Image:
    if tone_map and _is_hdr(stream):
        signal = frame.to_ndarray(format="rgb48le") / np.float32(65535)
        codec = stream.codec_context
        image = hdr.tone_mapped(signal, codec.color_trc, codec.color_primaries)
    else:
        image = frame.to_image()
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
    if is_animation(path):
        loss = ""
        for number, (end, image) in enumerate(_animation(path)):
            if end > CLIP_SECONDS_MAX:
                raise too_long
            if number == 0 or loss:  # Single frames may be blank on purpose.
                loss = _lost_content.on_white(image, in_srgb(image))
            found = Probe(image.width, image.height, end, loss_on_white=loss, frames=number + 1)
        return found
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
        return Probe(*first.size, end if count > 1 else 0, _is_hdr(stream), frames=count)


def read_clip(
    path: Path, times: Sequence[float], seek: bool = True, tone_map: bool = True
) -> Iterator[Image.Image]:
    """The frames that are shown at these ascending seconds. Raises MediaError."""
    wanted = [time + 1e-3 for time in times]  # Many containers round their times to milliseconds.
    if is_animation(path):
        for end, image in _animation(path):
            while wanted and wanted[0] < end:
                del wanted[0]
                yield in_srgb(image)
            if not wanted:
                return
        yield from [in_srgb(image)] * len(wanted)
        return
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
                yield _upright(shown, stream, tone_map)
            if not wanted:
                return
            shown = frame
        if shown is not None:
            yield from [_upright(shown, stream, tone_map)] * len(wanted)
            return
    if not seek:
        raise MediaError("broken", "it has no frames")
    yield from read_clip(path, times, False, tone_map)


def resized(image: Image.Image, size: Size, mode: str = "crop") -> Image.Image:
    """`mode` is crop or stretch."""
    if mode == "crop":
        return ImageOps.fit(image, (size.width, size.height), Image.Resampling.LANCZOS)
    return image.resize((size.width, size.height), Image.Resampling.LANCZOS)


def resized_control(image: Image.Image, family: Family, size: Size, mode: str) -> Image.Image:
    """A control image at its `Family.control_size`. `mode` is that of its target."""
    if family.aligns_controls:
        return resized(image, size, mode)
    return family.resize_control(image, size)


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
