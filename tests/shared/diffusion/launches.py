# SPDX-License-Identifier: Apache-2.0
"""Launches diffusion runs on tiny pipelines."""

from shared.diffusion.diffusion_fixtures import make_pipeline, write_clips, write_pictures
from shared.runs.islands import RunOf

WEIGHTS = "adapter_model.safetensors"


def prepare(yeto, model, video=False):
    """The flags that name a model and its data."""
    make_pipeline(model, yeto.folder / "pipeline")
    (write_clips if video else write_pictures)(yeto.folder / "data", 6, (32, 32))
    return "--model-kind=diffusion", "--model=./pipeline", "--data=./data", "--resolution=32"


def ok(done):
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def launch(yeto, name, *flags):
    ok(yeto("launch", f"--name={name}", f"--output={name}", "--lr=0.01", "--lora-r=4", *flags))
    return RunOf(yeto, name, yeto.folder / name)
