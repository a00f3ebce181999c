# SPDX-License-Identifier: Apache-2.0
"""--noise-range and --denoiser."""

import diffusers
import numpy as np
import pytest
import torch
from shared.diffusion.diffusion_fixtures import diffusion_options, make_pipeline, write_pictures
from shared.diffusion.trainers import first_step

from yeto.errors import YetoError
from yeto.learner.options import FLAGS
from yeto.tasks.diffusion.check import open_checked
from yeto.tasks.diffusion.families import FAMILIES
from yeto.tasks.diffusion.objective import NoiseSchedule
from yeto.tasks.diffusion.request import Request, check_request
from yeto.tasks.diffusion.sampling import write_samples
from yeto.tasks.diffusion.sizes import find_sizes


def times(pipeline, scheduler, count, *flags):
    options = diffusion_options("m", "d", *flags)
    schedule = NoiseSchedule(options, FAMILIES[pipeline]({}), scheduler)
    return np.array([schedule.level(q, 1024).time for q in np.linspace(0, 1, count)])


@pytest.mark.parametrize("sampling", ["uniform", "logit-normal"])
@pytest.mark.parametrize("pipeline", ["WanPipeline", "StableDiffusionPipeline"])
def test_a_range_keeps_the_shape_of_the_distribution(pipeline, sampling):
    is_flow, flag = pipeline == "WanPipeline", f"--timestep-sampling={sampling}"
    kind = diffusers.FlowMatchEulerDiscreteScheduler if is_flow else diffusers.DDPMScheduler
    scheduler = kind(shift=3.0) if is_flow else kind()
    whole = times(pipeline, scheduler, 5000, flag)
    expected = np.quantile(whole[(whole >= 200) & (whole < 700)], np.linspace(0, 1, 11))
    found = times(pipeline, scheduler, 11, flag, "--noise-range=0.2,0.7")
    assert found == pytest.approx(expected, abs=3)
    assert times(pipeline, scheduler, 11, flag, "--noise-range=0,1e-4").max() <= 0.1
    assert times(pipeline, scheduler, 11, flag, "--noise-range=0.9999,1").min() >= 999


@pytest.mark.parametrize(
    ("model", "flags", "message"),
    [
        ("wan21", "--noise-range=0.5", "is not LOW,HIGH"),
        ("wan21", "--noise-range=0,0.5,1", "is not LOW,HIGH"),
        ("wan21", "--noise-range=0,600", "not within 0 and 1"),
        ("wan21", "--noise-range=nan,1", "not within 0 and 1"),
        ("wan21", "--noise-range=0.5,0.5", "is empty"),
        ("wan21", "--denoiser=low-noise", "needs a model with two denoisers"),
        ("wan22", "--denoiser=high-noise --noise-range=0,0.8", "never sees"),
        ("wan22", "--denoiser=low-noise --noise-range=0.8,1", "never sees"),
    ],
)
def test_the_check_and_the_plan_refuse(pipelines, tmp_path, model, flags, message):
    options = diffusion_options(pipelines(model), tmp_path, *flags.split())
    with pytest.raises(YetoError, match=message):
        open_checked(options)
    with pytest.raises(YetoError, match=message):
        find_sizes(options, None, True)


@pytest.mark.parametrize(
    ("flag", "part", "file"),
    [
        ("--denoiser=high-noise", "transformer", "lora_high_noise.safetensors"),
        ("--noise-range=0,0.8", "transformer_2", "lora_low_noise.safetensors"),
    ],
)
def test_one_denoiser_trains_exports_and_samples(pipelines, tmp_path, flag, part, file):
    data, out = write_pictures(tmp_path / "data", 2, (32, 32)), tmp_path / "out"
    options = diffusion_options(pipelines("wan22"), data, "--resolution=32", flag, out=out)
    name = flag.removeprefix("--").partition("=")[0]
    assert [options.records(one) for one in FLAGS if one.name == name.replace("-", "_")] == [True]
    _, trainer = first_step(options)
    assert list(trainer.parameters().model) == [part]
    schedule, family = trainer._task._noised._schedule, trainer.base.family
    assert {family.denoiser_at(schedule.level(q, 4).time) for q in (0, 0.5, 1)} == {part}

    (adapter := tmp_path / "adapter").mkdir()
    trainer.save(adapter, True)
    assert [one.name for one in (adapter / "comfyui").iterdir()] == [file]
    stock = getattr(make_pipeline("wan22"), part)
    stock.load_lora_adapter(adapter, prefix=part, use_safetensors=True)
    name = "blocks.0.attn1.to_q.lora_B"
    own = trainer.parameters().model[part].get_submodule(name)["default"].weight
    assert own.any() and torch.equal(next(stock.get_submodule(name).parameters()), own)

    request = Request(adapter=str(adapter), prompt=["a disc"], steps=2)
    assert len(list(write_samples(request, check_request(request, True), tmp_path))) == 1


def test_sample_grids_load_the_other_denoiser_without_an_adapter(pipelines, tmp_path):
    data = write_pictures(tmp_path / "data", 2, (32, 32))
    flags = "--resolution=32", "--denoiser=low-noise", "--sample-prompt=a", "--sample-steps=2"
    _, trainer = first_step(diffusion_options(pipelines("wan22"), data, *flags, out=tmp_path))
    assert all(name.startswith("transformer_2.") for name in trainer.parameters().names)
    assert trainer.sample_grid(lambda: None)
    assert list(trainer.sample_adapters()) == ["_low_noise.safetensors"]
