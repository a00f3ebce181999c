# SPDX-License-Identifier: Apache-2.0
"""Puts labeled pictures into one: contact sheets and sample grids."""

import io
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass

from PIL import Image, ImageDraw, ImageFont, ImageOps
from PIL.PngImagePlugin import PngInfo

from yeto.report._output_file import IMAGE_MARK

_GAP, _LINE, _LINES = 8, 15, 3
_LETTER_WIDTH = 6.5


@dataclass(frozen=True)
class Tile:
    """Pictures side by side, with a label below them."""

    pictures: Sequence[Image.Image]
    label: str


def some_frames(frames: Sequence[Image.Image], most: int = 4) -> list[Image.Image]:
    """Evenly spaced, from the first to the last."""
    count = min(most, len(frames))
    return [frames[round(n * (len(frames) - 1) / max(1, count - 1))] for n in range(count)]


def draw_sheet(tiles: Sequence[Tile], columns: int, side: int) -> Image.Image:
    """Each picture is scaled to fit a square of `side` pixels."""
    width = max(len(tile.pictures) for tile in tiles) * (side + _GAP)
    labels = [
        textwrap.wrap(tile.label, int(width / _LETTER_WIDTH), max_lines=_LINES, placeholder="...")
        for tile in tiles
    ]
    height = side + 2 * _GAP + _LINE * max(map(len, labels))
    rows = -(-len(tiles) // columns)
    sheet = Image.new("RGB", (columns * width + _GAP, rows * height + _GAP), "#202020")
    draw, font = ImageDraw.Draw(sheet), ImageFont.load_default(12)
    for number, (tile, lines) in enumerate(zip(tiles, labels, strict=True)):
        left, top = _GAP + number % columns * width, _GAP + number // columns * height
        for place, picture in enumerate(tile.pictures):
            fitted = ImageOps.pad(picture, (side, side), Image.Resampling.LANCZOS, "#202020")
            sheet.paste(fitted, (left + place * (side + _GAP), top))
        for place, line in enumerate(lines):
            draw.text((left, top + side + 3 + place * _LINE), line, "white", font)
    return sheet


def marked_file(sheet: Image.Image, suffix: str) -> bytes:
    """A PNG or JPEG file that a later preview may replace."""
    content, texts = io.BytesIO(), PngInfo()
    texts.add_text("Software", IMAGE_MARK)
    if suffix.lower() == ".png":
        sheet.save(content, "PNG", pnginfo=texts)
    else:
        sheet.save(content, "JPEG", quality=90, comment=IMAGE_MARK)
    return content.getvalue()
