# SPDX-License-Identifier: Apache-2.0
"""Other kernels are taken only where they compute the same. tests/gpu runs Liger's own."""

import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from shared.models.kernel_fixtures import available
from shared.models.model_fixtures import load, make_bin, make_family, stir
from torch.utils._pytree import tree_map

from yeto.errors import YetoError
from yeto.kernels import plan
from yeto.kernels.norms import Norm
from yeto.kernels.rotary import Rotary
from yeto.kernels.swiglu import SwiGlu
from yeto.learner.fast_paths import FastPath
from yeto.tasks.causal_lm import liger
from yeto.tasks.causal_lm.batch import pack
from yeto.tasks.causal_lm.loss import TargetLoss


@pytest.fixture
def any_device(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    monkeypatch.setattr(liger, "_check_device", lambda _: None)
    return monkeypatch


def switch(folder: Path, family: str = "llama") -> Any:
    adapted = load(make_family(folder, family))
    stir(adapted)
    liger.switch(adapted, TargetLoss(adapted.model), pack([make_bin((9, 7))]))
    return adapted


def test_a_cpu_is_refused(tmp_path: Path) -> None:
    with pytest.raises(YetoError, match="needs a CUDA device"):
        switch(tmp_path)


def test_a_missing_package_is_named(tmp_path: Path, any_device: pytest.MonkeyPatch) -> None:
    any_device.setitem(sys.modules, "liger_kernel.transformers", None)
    with pytest.raises(YetoError, match="needs the package liger-kernel"):
        switch(tmp_path)


@pytest.mark.parametrize(
    ("wrong", "name"),
    [(lambda x: 1.04 * x, "(state|gradient)"), (lambda x: x + 0.04 * (x - x.detach()), "gradient")],
)
def test_a_kernel_that_computes_something_else_is_found(
    tmp_path: Path, any_device: pytest.MonkeyPatch, wrong: Any, name: str
) -> None:
    adapted = load(make_family(tmp_path, "mistral"))
    stir(adapted)
    loss, batch = TargetLoss(adapted.model), pack([make_bin((9, 7))])
    norm, before = adapted.base.model.norm, loss(batch)

    def patch(_model: Any) -> None:
        norm.forward = lambda states: wrong(type(norm).forward(norm, states))

    any_device.setattr(liger, "_setup_problem", lambda _: None)
    any_device.setattr(liger, "_patch", patch)
    any_device.setattr(liger, "_model_obstacle", lambda _: None)
    with available(FastPath.LIGER), pytest.raises(YetoError, match=f"{name} differs"):
        liger.switch(adapted, loss, batch)
    assert "forward" not in vars(norm) and torch.equal(loss(batch), before)


def test_the_block_takes_only_the_kernels_that_are_right(tmp_path, any_device, capsys):
    def candidate(kind, factor):
        def compute(operation, ends, *tensors):
            calls.append(kind)
            return tree_map(factor.__mul__, operation.reference(ends, *tensors))

        any_device.setitem(plan.TABLE, kind, [plan.Candidate(kind.name, FastPath.LIGER, compute)])

    adapted, calls = load(make_family(tmp_path, "qwen3")), []
    loss, batch = TargetLoss(adapted.model), pack([make_bin((9, 7))])
    before = loss(batch)
    any_device.setattr(liger, "_setup_problem", lambda _: None)
    for kind, factor in ((Norm, 1), (Rotary, 1.04), (SwiGlu, 1)):
        candidate(kind, torch.tensor(factor))
    with available(FastPath.LIGER), pytest.raises(YetoError, match="differs"):
        liger.switch(adapted, loss, batch)
    calls.clear()
    assert torch.equal(loss(batch), before) and set(calls) == {Norm, SwiGlu}
    assert "the rotary embedding is not used" in capsys.readouterr().err
