# SPDX-License-Identifier: Apache-2.0
"""A checkpoint's headers are checked before launch, and an export is stored like its base."""

import pytest
import torch
from safetensors.torch import load_file, save_file
from shared.models.export_fixtures import FullRun
from shared.models.family_fixtures import PUBLISHED, make_published
from shared.models.model_fixtures import make_family, make_options
from shared.models.saved_models import edit

from yeto.errors import YetoError
from yeto.learner.base import open_base
from yeto.tasks.causal_lm import whole_model
from yeto.tasks.causal_lm.check import check_model
from yeto.tasks.causal_lm.tensor_check import check_layer_count, check_tensors

MATRIX = pytest.mark.slow(reason="make test runs one of the families")
UP = "model.layers.0.mlp.up_proj.weight"


@pytest.mark.parametrize(
    "family", [pytest.param(one, marks=[] if one == "deepseek_v3" else MATRIX) for one in PUBLISHED]
)
def test_a_family_passes_the_check_and_is_exported_without_its_base(family, tmp_path):
    base = make_published(tmp_path / "base", family)
    assert check_model(make_options(base)).warnings == []
    run = FullRun(base, tmp_path)
    base.rename(tmp_path / "gone")
    run.check()


def test_large_frozen_parts_come_from_the_very_base(tmp_path, monkeypatch):
    monkeypatch.setattr(whole_model, "FROZEN_BYTES_MAX", 0)
    base = make_published(tmp_path / "base", "gemma3")
    run = FullRun(base, tmp_path)
    moved = base.rename(tmp_path / "moved")
    assert "--base PATH" in run.export().stderr
    make_family(base, "llama")
    assert "not the base model that the run started from" in run.export().stderr
    run.check(f"--base={moved}")


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        (lambda content: content[:-9], "its tensors need 144000 data bytes, it has 143991"),
        (lambda _: b"", "only 0 bytes"),
        (lambda _: b"version https://git-lfs.github.com/spec/v1\n", "Git LFS pointer"),
        (lambda content: bytes(len(content)), "unfinished download"),
    ],
)
def test_a_damaged_file_is_refused_with_the_cause(tmp_path, damage, cause):
    path = make_family(tmp_path, "llama") / "model.safetensors"
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(YetoError, match=cause):
        check_model(make_options(tmp_path))


@pytest.mark.parametrize(
    ("replace", "cause"),
    [
        (lambda up: {UP: up.to(torch.float8_e4m3fn)}, "quantized.*F8_E4M3"),
        (lambda up: {UP.replace("weight", "qweight"): up.int()}, "quantized.*I32"),
        (lambda up: {f"_orig_mod.{UP}": up}, "1 weights are missing.*_orig_mod"),
        (lambda up: {UP: up[1:]}, "has the shape"),
    ],
)
def test_tensors_that_do_not_fit_are_refused(tmp_path, replace, cause):
    path = make_family(tmp_path, "llama") / "model.safetensors"
    tensors = {name: tensor.clone() for name, tensor in load_file(path).items()}
    save_file(replace(tensors.pop(UP)) | tensors, path)
    with pytest.raises(YetoError, match=cause):
        check_model(make_options(tmp_path))


@pytest.mark.parametrize("check", [check_tensors, check_layer_count])
def test_an_unused_layer_is_refused_unless_it_is_accepted(tmp_path, check):
    edit(make_family(tmp_path, "llama") / "config.json", num_hidden_layers=1)
    base, said = (
        open_base(str(tmp_path), fetch_weights=False),
        "does not use 9 of the stored tensors: model.layers.1.",
    )
    with pytest.raises(YetoError, match=said) as raised:
        check(make_options(tmp_path), base)
    assert "--allow-unused-tensors" in raised.value.hint
    for flag in ("--allow-unused-tensors", "--accept-inputs"):
        (note,) = check(make_options(tmp_path, flag), base)
        assert said in note


def test_only_extras_that_do_not_change_the_output_are_accepted(tmp_path):
    path = make_family(tmp_path, "llama") / "model.safetensors"
    extras = """model.layers.0.self_attn.rotary_emb.inv_freq v_head.summary.weight mtp.fc.weight
        model.layers.2.eh_proj.weight model.layers.2.mlp.up_proj.weight model.mm_projector.0.weight
        model.vision_tower.encoder.layers.7.mlp.fc1.weight"""
    tensors = {name: tensor.clone() for name, tensor in load_file(path).items()}
    tensors |= {name: torch.ones(2) for name in extras.split()}
    save_file(tensors, path)
    assert check_model(make_options(tmp_path)).warnings == []
    assert (
        check_layer_count(make_options(tmp_path), open_base(str(tmp_path), fetch_weights=False))
        == []
    )
    save_file(tensors | {"model.layers.0.self_attn.q_proj.bias": torch.ones(2)}, path)
    with pytest.raises(YetoError, match=r"does not use 1 of .*q_proj\.bias"):
        check_model(make_options(tmp_path))


def test_one_missing_expert_is_noticed(tmp_path):
    path = make_published(tmp_path, "deepseek_v3") / "model.safetensors"
    save_file({n: t.clone() for n, t in load_file(path).items() if ".experts.1.up" not in n}, path)
    with pytest.raises(YetoError, match=r"missing.*experts\.gate_up_proj"):
        check_model(make_options(tmp_path))
