# SPDX-License-Identifier: Apache-2.0
"""The frozen training adapter, and the adapters that sample grids keep."""

import shutil

import pytest
import torch
from safetensors.torch import load_file
from shared.combinations import VARIANT
from shared.diffusion.checkpoint_fixtures import write_tensors
from shared.diffusion.diffusion_fixtures import diffusion_options
from shared.diffusion.trainers import first_step, options, trainer_of

from yeto.learner.evaluation.samples import ADAPTERS_MAX, SampleGrids

assert options  # A fixture.


@VARIANT
def test_a_training_adapter_trains_as_if_merged_and_is_left_out_of_samples(
    options, pipelines, tmp_path
):
    merged = shutil.copytree(pipelines("z-image"), tmp_path / "merged")
    (path,) = merged.glob("transformer/*.safetensors")
    state, lora = {name: one.clone() for name, one in load_file(path).items()}, {}
    torch.manual_seed(0)
    for name in ("layers.0.attention.to_v", "layers.0.adaLN_modulation.0"):
        weight = state[f"{name}.weight"]
        a, b = torch.randn(2, weight.shape[1]), torch.randn(len(weight), 2)
        weight += b @ a
        lora |= {
            f"diffusion_model.{name}.lora_A.weight": a,
            f"diffusion_model.{name}.lora_B.weight": b,
        }
    write_tensors(path, state)
    flags = "--sample-prompt=a", "--sample-steps=1", "--gradient-checkpointing=on"
    flag = f"--training-adapter={write_tensors(tmp_path / 'frozen', lora)}"
    plain, frozen = (trainer_of(options(*flags, *more, model="z-image")) for more in ([], [flag]))
    assert frozen.sample_grid(lambda: None) == plain.sample_grid(lambda: None)
    assert frozen.parameters().names == plain.parameters().names
    feed = frozen.data.feed((0, 1), None)
    found, expected = frozen.step(feed.next(), 0.01), first_step(options(model=merged))[0]
    feed.close()
    assert (found.loss, found.grad_norm) == pytest.approx((expected.loss, expected.grad_norm), 1e-4)


@pytest.mark.parametrize("percent, kept", [(25, 3), (5, 19), (3, 16), (1, 19)])
def test_grids_keep_their_adapters_up_to_a_limit(tmp_path, percent, kept):
    flags = diffusion_options(
        "m", "d", "--sample-prompt=a", f"--sample-every={percent}", out=tmp_path
    )
    grids = SampleGrids(flags, lambda _: b"grid", print, print, lambda: {".safetensors": b"lora"})
    for step in range(200):
        if grids.due(step / 200, [0]):
            grids.take("during", step)
    adapters = list(tmp_path.glob("samples/*.safetensors"))
    assert len(adapters) == kept <= ADAPTERS_MAX
    assert all(path.with_suffix(".jpg").exists() for path in adapters)
