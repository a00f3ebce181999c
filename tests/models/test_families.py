# SPDX-License-Identifier: Apache-2.0
"""Each family the learner is proven on: loss, packing, and what is saved opens elsewhere.

Random models of two to six layers; docs/reference/models.md lists what was run beyond these.
"""

from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch
from shared.combinations import slow_except
from shared.models.model_fixtures import (
    FAMILIES,
    load,
    make_bin,
    make_family,
    make_options,
    split_bin,
    stir,
)
from shared.models.saved_models import provenance, publish

from yeto.backends.torch.model import TrainableModel
from yeto.learner.base import open_base
from yeto.learner.cli import main
from yeto.tasks.causal_lm.attention import BLOCK, OWN
from yeto.tasks.causal_lm.batch import Batch, pack, pad
from yeto.tasks.causal_lm.loss import TargetLoss
from yeto.tasks.causal_lm.model import load_adapted

PROVEN = [name for name in FAMILIES if name != "mamba"]
ROWS = (23, 11, 30)
IDS = torch.arange(40, 60)[None]


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """The folder of a family's model, and the model with an adapter whose B is not zero."""
    root = tmp_path_factory.mktemp("families")

    @cache
    def make(family: str) -> tuple[Path, TrainableModel]:
        folder = make_family(root / family, family)
        adapted = load(folder)
        stir(adapted)
        adapted.model.eval()
        return folder, adapted

    return make


def gradients(adapted: TrainableModel, loss: TargetLoss, batches: list[Batch]) -> tuple[float, Any]:
    adapted.model.zero_grad()
    total = 0.0
    for batch in batches:
        value = loss(batch)
        value.backward()
        total += float(value.detach())
    found = [torch.zeros_like(t) if t.grad is None else t.grad.clone() for t in adapted.tensors]
    return total, found


@pytest.mark.parametrize("family", PROVEN)
def test_packed_rows_have_the_loss_and_gradients_of_rows_alone(made: Any, family: str) -> None:
    _, adapted = made(family)
    chosen = BLOCK if family in ("llama", "qwen2", "qwen3", "qwen3_moe") else OWN
    assert adapted.packs and adapted.base.config._attn_implementation == chosen
    loss = TargetLoss(adapted.model)
    whole = make_bin(ROWS)
    assert loss.agrees(pack([whole]))  # and so both ways of the loss are the same for this family
    packed, packed_grads = gradients(adapted, loss, [pack([whole])])
    adapted.base.set_attn_implementation("eager")  # the library's plainest code is the judge
    try:
        alone, alone_grads = gradients(adapted, loss, [pad([row]) for row in split_bin(whole)])
    finally:
        adapted.base.set_attn_implementation(chosen)
    assert packed == pytest.approx(alone, rel=1e-5)
    for got, want in zip(packed_grads, alone_grads, strict=True):
        assert float((got - want).norm()) <= 1e-4 * float(want.norm())


@pytest.mark.parametrize("family", slow_except(PROVEN, "llama", "gpt2"))
def test_the_adapter_opens_in_peft(made: Any, family: str, tmp_path: Path) -> None:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    folder, adapted = made(family)
    saved = publish(tmp_path, adapted, make_options(folder), provenance(folder))
    opened = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(folder), saved).eval()
    with torch.no_grad():
        ours, theirs = (model(input_ids=IDS).logits for model in (adapted.model, opened))
    torch.testing.assert_close(ours, theirs, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("family", slow_except(PROVEN, "llama", "gpt2"))
def test_the_whole_model_opens_in_transformers(made: Any, family: str, tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    folder, _ = made(family)
    options = make_options(folder, "--tuning", "full")
    adapted = load_adapted(options, open_base(str(folder), fetch_weights=True))
    assert adapted.trainable == sum(p.numel() for p in adapted.model.parameters())
    stir(adapted, 0.01)
    adapted.model.eval()
    saved = publish(tmp_path, adapted, options, provenance(folder))
    assert saved.name == "model"
    opened = AutoModelForCausalLM.from_pretrained(saved).eval()
    with torch.no_grad():
        ours, theirs = (model(input_ids=IDS).logits for model in (adapted.model, opened))
    torch.testing.assert_close(ours, theirs, rtol=1e-4, atol=1e-4)


def test_packing_is_refused_where_rows_would_mix(
    rows_file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = make_family(tmp_path / "m", "mamba")
    line = ["--model", str(folder), "--data", str(rows_file), "--lora-targets", "in_proj,x_proj"]
    line += ["--local-steps", "1", "--out-dir", str(tmp_path / "out"), "--packing"]
    assert main([*line, "on"]) == 65
    assert "would attend to each other" in capsys.readouterr().err
    assert main([*line, "auto"]) == 0
    assert "packing is disabled" in capsys.readouterr().out


def test_a_model_whose_rows_mix_is_found(tmp_path: Path) -> None:
    folder = make_family(tmp_path / "m", "mamba")
    adapted = load(folder, "--lora-targets", "in_proj,x_proj")
    assert not adapted.packs
    loss = TargetLoss(adapted.model)
    rows = split_bin(make_bin((12, 9)))
    one, _ = gradients(adapted, loss, [pad(rows)])
    apart, _ = gradients(adapted, loss, [pad([row]) for row in rows])
    assert one == pytest.approx(apart, rel=1e-5)
