# SPDX-License-Identifier: Apache-2.0
"""Which models are packed, and that their packed rows equal the same rows alone in Transformers."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from shared.combinations import VARIANT, slow_except
from shared.models.family_fixtures import PUBLISHED, SHORT_LIMITS, make_published, open_published
from shared.models.model_fixtures import make_bin, split_bin
from shared.paths import ROOT
from torch.nn import functional

from yeto.learner.cli import main
from yeto.tasks.causal_lm import attention
from yeto.tasks.causal_lm.batch import pack, pad
from yeto.tasks.causal_lm.loss import TargetLoss

CPU = torch.device("cpu")
UNPACKED = {"llama4", "deepseek_v4"}


@pytest.mark.parametrize("family", slow_except(PUBLISHED, "qwen3_5", "gpt_oss", "llama4"))
def test_rows_have_the_loss_and_gradients_that_they_have_alone(family, tmp_path):
    folder = make_published(tmp_path, family, **SHORT_LIMITS.get(family, {}))
    whole = make_bin((70, 2, 300, 23))
    model = open_published(folder)
    model.set_attn_implementation("eager")
    expected = 0
    for row in split_bin(whole):
        ids = torch.from_numpy(row.ids).long()
        logits = model(input_ids=ids[None], use_cache=False).logits[0, :-1]
        losses = functional.cross_entropy(logits, ids[1:], reduction="none")
        expected = expected + losses @ torch.from_numpy(row.weights[1:])
    expected.backward()
    wanted = {name: p.grad for name, p in model.named_parameters() if p.grad is not None}

    model = open_published(folder)
    packs = attention.choose(model, "auto", CPU)
    assert packs == (family not in UNPACKED)
    assert model.config.get_text_config()._attn_implementation.startswith("yeto_")
    model.train().activation_checkpointing_enable({"use_reentrant": False})
    batch, loss = pack([whole]) if packs else pad([whole]), TargetLoss(model)
    assert loss.agrees(batch)
    found = loss(batch)
    found.backward()
    torch.testing.assert_close(found, expected, rtol=1e-5, atol=0)
    for name, want in wanted.items():
        assert (model.get_parameter(name).grad - want).norm() <= 1e-3 * want.norm() + 1e-7, name

    assert attention.choose(open_published(folder, torch.bfloat16), "auto", CPU) == packs


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_leak_below_the_rounding_error_is_found(dtype, tmp_path):
    model = open_published(make_published(tmp_path, "llama"), dtype)
    model.model.layers[0].register_forward_hook(lambda _m, _in, out: out + 1e-9 * out.cumsum(1))
    assert not attention.choose(model, "auto", CPU)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_attention_that_is_wrong_without_a_leak_is_left(dtype, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("yeto.kernels.attention._row", lambda _kernel, query, *_: [query])
    model = open_published(make_published(tmp_path, "llama"), dtype)
    assert attention.choose(model, "auto", CPU)
    attention.report(model, CPU)
    said = capsys.readouterr()
    assert "yeto_rows is not used: a hidden state differs" in said.err
    assert "attention: sdpa" in said.out


@pytest.mark.slow(reason="downloads a model of 135M parameters")
def test_the_real_smollm2_is_packed_in_bf16():
    command = [sys.executable, str(ROOT / "scripts" / "demo_model.py")]
    folder = subprocess.check_output(command, env=os.environ | {"HF_HUB_OFFLINE": "0"}, text=True)
    model = open_published(Path(folder.strip()), torch.bfloat16).requires_grad_(False)
    assert attention.choose(model, "auto", CPU)
    assert model.config._attn_implementation == attention.BLOCK


@VARIANT
@pytest.mark.parametrize(("before", "after"), [(False, True), (True, False), (True, True)])
def test_a_resumed_island_keeps_its_steps_whatever_the_check_decides(
    before, after, llama_folder, rows_file, tmp_path, monkeypatch
):
    def train(out, steps, packs):
        monkeypatch.setattr(attention, "choose", lambda *a: choose(*a) and packs)
        line = ["--model", llama_folder, "--data", rows_file, "--out-dir", out, "--seq-len", 256]
        line += ["--global-batch-size", 1, "--local-steps", steps]
        assert main([str(word) for word in [*line, "--device", "cpu"]]) == 0
        newest = max((out / "snapshots").glob("step-*/MANIFEST.json"))
        return json.loads(newest.read_text())["tokens"]

    choose = attention.choose
    train(tmp_path / "resumed", 1, before)
    assert train(tmp_path / "resumed", 3, after) == train(tmp_path / "whole", 3, before)
