# SPDX-License-Identifier: Apache-2.0
"""Writes images and clips, and reads them back as a data set."""

import io

import numpy as np
import pytest
from PIL import Image

from shared.diffusion.diffusion_fixtures import diffusion_options, write_video
from yeto.tasks.diffusion.examples import Examples
from yeto.tasks.diffusion.pipeline_folder import Choice, open_pipeline


@pytest.fixture
def read(pipelines):
    def examples_of(data, *flags, model="sd15"):
        flags = flags if any("--height" in flag for flag in flags) else ("--resolution=64", *flags)
        options = diffusion_options(pipelines(model), data, *flags)
        return Examples(options, open_pipeline(Choice.of(options), fetch_weights=False))

    return examples_of


def captions(examples):
    return {one.entry.place: one.entry.caption for one in examples.training}


def distance(one, other):
    return np.abs(np.asarray(one, float) - np.asarray(other, float)).mean()


def png(image):
    content = io.BytesIO()
    image.save(content, "PNG")
    return content.getvalue()


def numbered_clip(path, count, fps, **more):
    """The brightness of a frame tells its number."""
    return write_video(
        path, [Image.new("RGB", (64, 64), (4 * n,) * 3) for n in range(count)], fps, **more
    )


def numbers(example):
    return [round(frame.getpixel((32, 32))[0] / 4) for frame in example.frames()]
