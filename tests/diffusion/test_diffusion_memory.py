# SPDX-License-Identifier: Apache-2.0
"""Offloading changes no result. A CPU makes the same copies as a GPU, and empties the same
storages."""

import pytest
import torch
from shared.combinations import slow_except
from shared.diffusion.diffusion_fixtures import (
    PIPELINES,
    diffusion_options,
    write_clips,
    write_pictures,
)
from shared.diffusion.trainers import trainer_of

from yeto.backends.torch import _activation_offload
from yeto.errors import YetoError

OFFLOADED = "--weight-offload=on", "--activation-offload=on"


@pytest.fixture
def trainer(pipelines, tmp_path):
    def trainer_with(name, *flags):
        data = tmp_path / "data"
        if name.startswith(("wan", "ltx", "cog", "hunyuan")):
            if not data.exists():  # The encoder does not always give the same bytes.
                write_clips(data, 4, (32, 32))
            flags = "--num-frames=9", "--fps=8", *flags
        else:
            write_pictures(data, 4, (32, 32), control="kontext" in name)
        flags = "--width=32", "--height=32", "--batch-examples=4", *flags
        return trainer_of(diffusion_options(pipelines(name), data, *flags, out=tmp_path / "out"))

    return trainer_with


def trained(trainer):
    """The adapter after three steps, with a sample grid after the first."""
    feed = trainer.data.feed((0, 1), None)
    assert trainer.step(feed.next(), 0.01).applied
    grid = trainer.sample_grid(lambda: None)
    assert all(trainer.step(feed.next(), 0.01).applied for _ in range(2))
    feed.close()
    return [one.detach() for one in trainer.parameters().tensors], grid


def present_blocks(trainer):
    """By denoiser, whether each block has its weights."""
    return {
        name: [block.ffn.net[2].weight.untyped_storage().nbytes() > 0 for block in one.blocks]
        for name, one in trainer.parameters().model.items()
    }


# Qwen-Image-Edit has the denoiser of Qwen-Image, and references of a megapixel.
MODELS = [name for name in PIPELINES if "edit" not in name]
VARIANTS = ["--gradient-checkpointing=off", "--base-quantization=nf4", "--lora-dropout=0.1"]


@pytest.mark.parametrize(
    "case", slow_except([*MODELS, *(f"wan22 {flag}" for flag in VARIANTS)], "wan22")
)
def test_offloading_changes_neither_the_adapter_nor_the_samples(trainer, case):
    name, *flags = case.split()
    flags = "--gradient-checkpointing=on", "--sample-prompt=a disc", "--sample-steps=3", *flags
    expected, expected_grid = trained(trainer(name, *flags))
    found, grid = trained(trainer(name, *flags, *OFFLOADED))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-6)
    assert grid == expected_grid


def test_a_memory_limit_parks_the_idle_denoiser(trainer):
    flags = "--gradient-checkpointing=on", "--micro-batch-size=1", "--memory-limit=1GB"
    whole = trainer("wan22", *flags)
    needed = whole._memory.estimate(1)["total"] / 0.95
    assert all(map(all, present_blocks(whole).values()))
    tight = trainer("wan22", f"--memory-limit={0.99 * needed:.0f}")
    assert tight._memory.train.savings.parks
    assert sorted(map(any, present_blocks(tight).values())) == [False, True]


def test_a_host_that_is_too_small_is_refused_before_loading(trainer, monkeypatch):
    monkeypatch.setattr(_activation_offload, "host_bytes", lambda: 10_000)
    with pytest.raises(YetoError, match="offloading needs .* of host memory"):
        trainer("wan22", "--weight-offload=on")
