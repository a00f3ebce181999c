# SPDX-License-Identifier: Apache-2.0
"""Other kernels are taken only where they compute the same. Where liger-kernel is installed, its
own kernels run too, in Triton's interpreter."""

import importlib
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from model_fixtures import load, make_bin, make_family, make_options, stir

from yeto.errors import YetoError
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


@pytest.mark.parametrize("flag", ["--tuning=full", "--base-quantization=nf4", "--shard=fsdp"])
def test_only_plain_lora_is_taken(tmp_path: Path, flag: str) -> None:
    with pytest.raises(YetoError, match="liger excludes"):
        make_options(tmp_path, "--kernel-backend=liger", flag)


def test_a_missing_package_is_named(tmp_path: Path, any_device: pytest.MonkeyPatch) -> None:
    any_device.setitem(sys.modules, "liger_kernel.transformers", None)
    with pytest.raises(YetoError, match="needs the package liger-kernel"):
        switch(tmp_path)


@pytest.mark.parametrize(
    ("wrong", "name"), [(lambda x: 1.1 * x, "loss"), (lambda x: 2 * x - x.detach(), "gradient")]
)
def test_a_kernel_that_computes_something_else_is_found(
    tmp_path: Path, any_device: pytest.MonkeyPatch, wrong: Any, name: str
) -> None:
    def patch(adapted: Any) -> None:
        adapted.base.model.norm.register_forward_hook(lambda _m, _in, out: wrong(out))

    any_device.setattr(liger, "_patch", patch)
    with pytest.raises(YetoError, match=f"the {name} differs"):
        switch(tmp_path)


@pytest.mark.parametrize("family", ["llama", "qwen3", "mistral"])
def test_ligers_kernels_agree(tmp_path: Path, any_device: pytest.MonkeyPatch, family: str) -> None:
    pytest.importorskip("liger_kernel", reason="liger-kernel is not installed")
    from triton import language
    from triton.runtime import interpreter

    def convert(value: Any, others: Any = interpreter._implicit_cvt) -> Any:
        """The compiler makes tensors of arguments that are floats; the interpreter does not."""
        if not isinstance(value, float):
            return others(value)
        handle = interpreter.TensorHandle(np.array([value], np.float32), language.float32)
        return language.tensor(handle, language.float32)

    any_device.setattr(interpreter, "_implicit_cvt", convert)
    code = importlib.import_module(f"transformers.models.{family}.modeling_{family}")
    for name, value in list(vars(code).items()):  # so that Liger's changes are taken back
        any_device.setattr(code, name, value)
    assert "LigerRMSNorm" in repr(switch(tmp_path, family).base)
