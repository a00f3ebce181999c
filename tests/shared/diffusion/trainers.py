# SPDX-License-Identifier: Apache-2.0
"""A diffusion trainer in the test's own process."""

import pytest

from shared.diffusion.diffusion_fixtures import diffusion_options, write_pictures
from yeto.backends.torch.trainer import TorchTrainer
from yeto.learner.ranks import Ranks


@pytest.fixture
def options(pipelines, tmp_path):
    data = write_pictures(tmp_path / "data")

    def options_for(*flags, model="sd15", out="out"):
        folder = pipelines(model) if isinstance(model, str) else model
        cache = f"--cache-dir={tmp_path}/cache"
        return diffusion_options(folder, data, "--resolution=32", cache, *flags, out=tmp_path / out)

    return options_for


def trainer_of(options):
    trainer = TorchTrainer(options, Ranks())
    trainer.prepare(lambda event: None)
    return trainer


def first_step(options):
    trainer = trainer_of(options)
    feed = trainer.data.feed((0, 1), None)
    result = trainer.step(feed.next(), 0.01)
    feed.close()
    return result, trainer
