# SPDX-License-Identifier: Apache-2.0
"""The check of a diffusion dataset, and Pillow images in the Python API."""

import hashlib
import io
import os
import random
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bench.everyday.harness import Cost, Costs, Work, case
from bench.everyday.inputs import conversation, read_lines, sentence, write_lines


def pipeline(path: Path) -> None:
    from shared.diffusion.diffusion_fixtures import make_pipeline

    make_pipeline("sd15", path)


def _jpegs(folder: Path, count: int, image: Any, **settings: object) -> list[Path]:
    """Bytes after the image's end give each file its own digest."""
    folder.mkdir()
    image.save(jpeg := io.BytesIO(), "JPEG", **settings)
    paths = [folder / f"{number}.jpg" for number in range(count)]
    for path in paths:
        path.write_bytes(jpeg.getvalue() + path.stem.encode())
    return paths


def photos(folder: Path, count: int) -> None:
    """As phones write them: 12 megapixels in about 3 MB, with a color profile."""
    import numpy as np
    from PIL import Image, ImageCms

    numbers, dice = np.random.default_rng(0), random.Random(0)
    scene = Image.fromarray(numbers.integers(0, 240, (48, 64, 3), np.uint8)).resize((4032, 3024))
    grain = numbers.integers(0, 14, (3024, 4032, 1), np.uint8)
    image = Image.fromarray(np.asarray(scene).clip(0, 240) + grain)
    profile = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    for path in _jpegs(folder, count, image, quality=88, icc_profile=profile):
        path.with_suffix(".txt").write_text(sentence(dice, 8))
    time.sleep(2)  # Yeto remembers no digest of a file that has only just been written.


def thumbnails(folder: Path, count: int) -> None:
    from PIL import Image

    dice, paths = random.Random(0), _jpegs(folder, count, Image.new("RGB", (64, 64), "teal"))
    rows = ({"file_name": path.name, "text": sentence(dice, 5)} for path in paths)
    write_lines(folder / "metadata.jsonl", rows)


def _check(work: Work, data: Path, *flags: str) -> Cost:
    model = work.input(pipeline)
    return work.yeto(
        "data", "check", "--model-kind=diffusion", f"--model={model}", f"--data={data}", *flags
    )


def decode(folder: Path) -> None:
    from PIL import Image

    for path in folder.glob("*.jpg"):
        with Image.open(path) as image:
            image.load()


@case(40, 200, limit=0.7, unit="x decoding with Pillow")
def photo_check(work: Work, count: int) -> Costs:
    data = work.input(photos, count)
    return _check(work, data), work.python(decode, data)


@case(40, 200, limit=0.1, unit="x the first check")
def photo_recheck(work: Work, count: int) -> Costs:
    data = work.input(photos, count)
    first = _check(work, data)
    with open(data / "0.txt", "a") as caption:
        caption.write(" Edited.")
    return _check(work, data), first


def decode_hash_and_tokenize(folder: Path, model: Path) -> None:
    from tokenizers import Tokenizer

    decode(folder)
    rows = list(read_lines(folder / "metadata.jsonl"))
    for row in rows:
        hashlib.sha256((folder / row["file_name"]).read_bytes()).hexdigest()
    tokenizer = Tokenizer.from_file(str(model / "tokenizer" / "tokenizer.json"))
    tokenizer.encode_batch([row["text"] for row in rows])


@case(2_000, 20_000)
def thumbnail_check(work: Work, count: int) -> Costs:
    data = work.input(thumbnails, count)
    baseline = work.python(decode_hash_and_tokenize, data, work.input(pipeline))
    return _check(work, data, "--resolution=64"), baseline


def _images(folder: Path, count: int, edited: bool) -> list[Any]:
    from PIL import Image

    images = [Image.open(folder / f"{number}.jpg") for number in range(count)]
    for image in images if edited else ():
        image.paste("red", (0, 0, 100, 100))
    return images


def save_image_rows(folder: Path, count: int, edited: bool) -> Callable[[], object]:
    from yeto.api.rows import as_sources

    turns = conversation("What is shown?", "A field.")
    rows = [turns | {"images": [image]} for image in _images(folder, count, edited)]
    return lambda: as_sources("data", rows)


def copy_files(folder: Path, count: int) -> Callable[[], object]:
    images = _images(folder, count, edited=False)
    return lambda: [shutil.copy(image.filename, os.curdir) for image in images]


def save_pngs(folder: Path, count: int) -> Callable[[], object]:
    images = _images(folder, count, edited=True)
    return lambda: [image.save(f"{number}.png") for number, image in enumerate(images)]


@case(1, 10)
def pillow_rows(work: Work, count: int) -> Costs:
    data = work.input(photos, 40)
    return work.python(save_image_rows, data, count, False), work.python(copy_files, data, count)


@case(1, 4)
def edited_pillow_rows(work: Work, count: int) -> Costs:
    data = work.input(photos, 40)
    return work.python(save_image_rows, data, count, True), work.python(save_pngs, data, count)
