# SPDX-License-Identifier: Apache-2.0
"""NF4: the codes of PyTorch, of the native codec and of bitsandbytes are the same; it trains."""

import hashlib
from pathlib import Path

import numpy as np
import pytest
import torch
from shared.models.model_fixtures import load, make_bin, make_family, stir

from yeto import _core
from yeto.backends.torch import nf4
from yeto.tasks.causal_lm.batch import pack
from yeto.tasks.causal_lm.loss import TargetLoss


def fixture() -> np.ndarray:
    """As in src/yeto/weights/nf4_test.cc."""
    values = np.zeros(64 * 600, dtype=np.float32)
    state = 1
    for i in range(len(values)):
        state = (state * 1664525 + 1013904223) % 2**32
        width = 1 << (2 + i // 64 % 9)
        drawn = (state >> 16) % (2 * width + 1) - width
        values[i] = 0 if i // 64 % 50 == 7 else drawn / 1024
    return values


def digest(values: torch.Tensor | np.ndarray) -> str:
    return hashlib.sha256(np.ascontiguousarray(values).tobytes()).hexdigest()[:16]


def test_codes_and_scales_are_those_of_bitsandbytes() -> None:
    """Golden: bitsandbytes 0.50.2, quantize_4bit of the fixture, with and without nested scales."""
    plain = nf4.quantize(torch.from_numpy(fixture()), doubled=False)
    doubled = nf4.quantize(torch.from_numpy(fixture()), doubled=True)
    assert doubled.scale_codes is not None
    assert digest(plain.codes) == digest(doubled.codes) == "848b242177583256"
    assert digest(plain.scales) == "0df70533ad43ef55"
    assert digest(doubled.scale_codes) == "f00b1ca517eff54f"
    assert digest(doubled.scales) == "c8bff699f0e64764"
    assert float(doubled.mean) == 0.21154622733592987


@pytest.mark.parametrize("doubled", [False, True])
@pytest.mark.parametrize("count", [64 * 600, 64 * 300 + 33, 5])
def test_the_native_codec_gives_the_same_bits(doubled: bool, count: int) -> None:
    values = np.random.default_rng(count).normal(size=count).astype(np.float32)
    ours = nf4.quantize(torch.from_numpy(values), doubled)
    codes, scales, scale_codes, mean = _core.nf4_quantize(values, doubled)
    np.testing.assert_array_equal(ours.codes.numpy(), codes)
    np.testing.assert_array_equal(ours.scales.numpy(), scales)
    if ours.scale_codes is not None:
        np.testing.assert_array_equal(ours.scale_codes.numpy(), scale_codes)
    assert float(ours.mean) == mean
    back = nf4.dequantize(ours, (count,), torch.float32)
    native = _core.nf4_dequantize(codes, scales, scale_codes, mean, count)
    np.testing.assert_array_equal(back.numpy(), native)


def test_parts_that_do_not_fit_are_refused() -> None:
    codes, scales, scale_codes, mean = _core.nf4_quantize(np.ones(100, dtype=np.float32), True)
    with pytest.raises(ValueError, match="do not match"):
        _core.nf4_dequantize(codes, scales, scale_codes, mean, 300)


@pytest.mark.parametrize("flags", [(), ("--nf4-double", "off"), ("--dora",)])
def test_training_on_a_packed_base_lowers_the_loss(tmp_path: Path, flags: tuple[str, ...]) -> None:
    folder = make_family(tmp_path / "m", "llama")
    adapted = load(folder, "--base-quantization", "nf4", *flags)
    quantised = [m for m in adapted.model.modules() if isinstance(m, nf4.Nf4Linear)]
    assert len(quantised) == 14 and type(adapted.base.lm_head) is torch.nn.Linear
    before = [layer.codes.clone() for layer in quantised]
    loss, batch = TargetLoss(adapted.model), pack([make_bin((40, 30))])
    optimizer = torch.optim.AdamW(adapted.tensors, lr=0.01)
    values = []
    for _ in range(8):
        optimizer.zero_grad()
        value = loss(batch)
        value.backward()
        optimizer.step()
        values.append(float(value.detach()))
    assert values[-1] < 0.9 * values[0]
    assert all(torch.equal(a, b.codes) for a, b in zip(before, quantised, strict=True))


def test_the_base_takes_an_eighth(tmp_path: Path) -> None:
    folder = make_family(tmp_path / "m", "llama", hidden_size=128, intermediate_size=512)
    adapted = load(folder, "--base-quantization", "nf4")
    layers = [m for m in adapted.model.modules() if isinstance(m, nf4.Nf4Linear)]
    packed = sum(buffer.nbytes for layer in layers for buffer in layer.buffers())
    assert packed <= 0.14 * sum(4 * m.in_features * m.out_features for m in layers)


def test_gradients_are_those_of_the_unpacked_weights(tmp_path: Path) -> None:
    folder = make_family(tmp_path / "m", "qwen2")
    packed, plain = load(folder, "--base-quantization", "nf4"), load(folder)
    with torch.no_grad():
        for name, layer in packed.model.named_modules():
            if isinstance(layer, nf4.Nf4Linear):
                plain.model.get_submodule(name).weight.copy_(layer.weight)
    batch = pack([make_bin((20, 15))])
    for adapted in (packed, plain):
        stir(adapted)
        TargetLoss(adapted.model)(batch).backward()
    for a, b in zip(packed.tensors, plain.tensors, strict=True):
        torch.testing.assert_close(a.grad, b.grad, rtol=1e-4, atol=1e-5)
