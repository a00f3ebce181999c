# SPDX-License-Identifier: Apache-2.0
"""The decoder block against Transformers' layers, which compute each row alone."""

import pytest
import torch
from shared.models.family_fixtures import make_published, open_published
from shared.models.model_fixtures import loss_alone, make_bin

from yeto.decoder import block
from yeto.tasks.causal_lm import attention
from yeto.tasks.causal_lm.batch import pack, pad
from yeto.tasks.causal_lm.loss import TargetLoss

CPU = torch.device("cpu")
WINDOW = {"use_sliding_window": True, "sliding_window": 5}
YARN = {"rope_type": "yarn", "factor": 4.0, "rope_theta": 100.0}
CASES = {
    "llama with biases": ("llama", {"attention_bias": True, "mlp_bias": True}),
    "qwen2 with a window": ("qwen2", WINDOW | {"max_window_layers": 1}),
    "qwen3 with YaRN": ("qwen3", {"rope_parameters": YARN}),
    "qwen3_moe with a dense layer": ("qwen3_moe", WINDOW | {"mlp_only_layers": [0]}),
    "qwen3_5": ("qwen3_5", {}),
}


def stirred(folder):
    """Fresh norms and biases are all ones or zeros, which would hide a mix-up."""
    model, generator = open_published(folder), torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        if parameter.dim() == 1:
            parameter.data += torch.randn(parameter.shape, generator=generator) / 4
    return model


def fail(*_):
    raise AssertionError("it was called")


@pytest.mark.parametrize(("family", "config"), CASES.values(), ids=CASES)
def test_loss_and_gradients_are_those_of_transformers(family, config, tmp_path):
    folder, rows = (
        make_published(tmp_path, family, **config),
        make_bin((23, 1, 70), fractional=True),
    )
    plain, model = stirred(folder), stirred(folder)
    plain.set_attn_implementation("eager")
    expected = loss_alone(plain, rows)
    theirs = torch.autograd.grad(expected, list(plain.parameters()), materialize_grads=True)
    assert attention.choose(model, "auto", CPU)
    assert list(model.state_dict()) == list(plain.state_dict())
    model.train().activation_checkpointing_enable({"use_reentrant": False})
    for layer in model.get_decoder().layers:
        layer.input_layernorm.register_forward_pre_hook(fail)
    for batch in (pack([rows]), pad([rows])):
        found = TargetLoss(model)(batch)
        ours = torch.autograd.grad(found, list(model.parameters()), materialize_grads=True)
        for got, want in zip((found, *ours), (expected, *theirs), strict=True):
            assert (got - want).norm() <= 1e-4 * want.norm() + 1e-7


def test_generation_keeps_transformers_layers(tmp_path, monkeypatch):
    folder, ids = make_published(tmp_path, "qwen3_5"), torch.arange(30, 45)[None]
    plain, model = open_published(folder), open_published(folder)
    assert attention.choose(model, "auto", CPU)
    monkeypatch.setattr(block, "forward", fail)
    made = [one.generate(ids, max_new_tokens=4, do_sample=False) for one in (plain, model)]
    assert torch.equal(*made)


def test_a_block_that_differs_from_transformers_is_left(tmp_path, monkeypatch, capsys):
    honest = block._mlp
    monkeypatch.setattr(block, "_mlp", lambda *given: 1.04 * honest(*given))
    model = open_published(make_published(tmp_path, "llama"))
    assert attention.choose(model, "auto", CPU)
    assert model.config._attn_implementation == attention.OWN
    assert "yeto_block is not used: a hidden state differs" in capsys.readouterr().err


def test_another_activation_keeps_transformers_layers_without_a_warning(tmp_path, capsys):
    model = open_published(make_published(tmp_path, "llama", hidden_act="gelu"))
    assert attention.choose(model, "auto", CPU)
    assert model.config._attn_implementation == attention.OWN
    assert "not used" not in capsys.readouterr().err
