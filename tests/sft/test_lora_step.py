# SPDX-License-Identifier: Apache-2.0
"""LoRA layers that share their products and their casts give the gradients of PEFT's own layer."""

import pytest
import torch
from shared.combinations import slow_except
from shared.models.family_fixtures import PUBLISHED, make_published
from shared.models.model_fixtures import load, make_bin, make_family, make_options, stir

from yeto.backends.torch import _lora_step
from yeto.backends.torch.optimizer import Optimizer
from yeto.tasks.causal_lm.batch import pack, pad
from yeto.tasks.causal_lm.loss import TargetLoss

BATCHES = [pack([make_bin((20, 30), seed)]) for seed in range(2)]


def start(folder, *flags, loss=TargetLoss):
    adapted = load(folder, *flags)
    stir(adapted)
    return Optimizer(adapted, loss(adapted.model), make_options(folder, *flags))


def gradients(optimizer, batches=BATCHES):
    optimizer.accumulate(batches)
    return [one.clone() for one in optimizer.gradients()]


def expect_pefts_gradients(optimizer, tolerance, batches=BATCHES):
    from yeto.backends.torch.lora import LoraLinear

    found = gradients(optimizer, batches)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LoraLinear, "is_fast", False)
        expected = gradients(optimizer, batches)
    for name, ours, theirs in zip(optimizer._adapted.names, found, expected, strict=True):
        assert (ours - theirs).norm() <= tolerance * theirs.norm(), name


@pytest.fixture(autouse=True)
def as_on_a_gpu(monkeypatch):
    monkeypatch.setattr(_lora_step, "_needs_buckets", lambda *_: True)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return make_family(tmp_path_factory.mktemp("model"), "qwen2")


@pytest.mark.parametrize("family", slow_except(list(PUBLISHED), "qwen3_5"))
def test_every_family_shares_products_without_waste(tmp_path, family):
    flags = ["--lora-targets=all-linear", "--gradient-checkpointing=on"]
    optimizer = start(make_published(tmp_path / "m", family), *flags)
    expect_pefts_gradients(optimizer, 1e-3, [pad([make_bin((20,))])])
    groups = optimizer._lora._groups
    assert max(len(group.layers) for group in groups) > 1
    assert not any(group.has_wasted_outputs for group in groups)


@pytest.mark.parametrize(
    "flag",
    ["--gradient-checkpointing=on", "--base-quantization=nf4", "--lora-targets=v_proj,lm_head"],
)
def test_factors_are_cast_again_after_they_change(folder, flag, monkeypatch):
    monkeypatch.setattr(_lora_step, "_BUCKET_VALUES", 300)
    optimizer = start(folder, flag)
    assert len(optimizer._lora._buckets) > 1
    gradients(optimizer)
    stir(optimizer._adapted)
    expect_pefts_gradients(optimizer, 1e-4)


def test_in_bf16_the_gradients_differ_by_rounding(folder):
    expect_pefts_gradients(start(folder, "--dtype=bf16"), 0.05)


def test_a_pass_may_use_the_model_twice(folder):
    class Twice(TargetLoss):
        def __call__(self, batch):
            return super().__call__(batch) + super().__call__(BATCHES[0])

    expect_pefts_gradients(start(folder, loss=Twice), 1e-4)


def test_a_pass_that_runs_out_of_memory_leaves_nothing_behind(tmp_path):
    """In Transformers' layers, a group keeps outputs between the calls of its layers."""
    optimizer = start(make_family(tmp_path, "mistral"))
    expected = gradients(optimizer)
    layer = optimizer._adapted.base.model.layers[0]

    def fail(*_):
        raise torch.OutOfMemoryError

    for register in (
        layer.self_attn.k_proj.register_forward_pre_hook,
        layer.mlp.register_full_backward_pre_hook,
    ):
        with register(fail), pytest.raises(torch.OutOfMemoryError):
            gradients(optimizer)
        assert not any(group._outputs for group in optimizer._lora._groups)
        torch.testing.assert_close(gradients(optimizer), expected, rtol=0, atol=0)


def test_layers_whose_inputs_differ_after_all_are_computed_separately(tmp_path):
    optimizer = start(make_family(tmp_path, "mistral"), "--gradient-checkpointing=on")
    keys = optimizer._adapted.base.model.layers[1].self_attn.k_proj
    keys.register_forward_pre_hook(lambda _, inputs: -inputs[0])
    for _ in range(2):
        expect_pefts_gradients(optimizer, 1e-4)
    assert keys.input_group is None


def test_a_device_that_fails_the_comparison_casts_layer_by_layer(folder, monkeypatch, capfd):
    monkeypatch.setattr(torch, "_foreach_add_", lambda *_: None)
    expect_pefts_gradients(start(folder), 1e-4)
    assert "shared LoRA products are not used" in "".join(capfd.readouterr())
