# SPDX-License-Identifier: Apache-2.0
"""Recurrent layers: the cost of the reference code, and the guard around their GPU kernels."""

import sys
import tomllib
from collections import Counter
from itertools import pairwise

import pytest
import torch
from shared.combinations import variant
from shared.models.family_fixtures import make_published, open_published
from shared.models.kernel_fixtures import available
from shared.paths import ROOT
from shared.training.meta_counter import Counted
from torch.nn import functional

from yeto.backends.torch import cuda
from yeto.decoder import linear_attention
from yeto.decoder.layout import Layout
from yeto.kernels import plan, recurrent
from yeto.kernels.recurrent import DeltaRule, MambaScan
from yeto.learner.fast_paths import FastPath
from yeto.tasks.causal_lm import attention

CPU = torch.device("cpu")


def count_layer(length):
    """One gated delta rule layer of Qwen3.5-9B on the meta device, forward and backward."""
    from transformers.models.qwen3_5.modeling_qwen3_5 import Qwen3_5GatedDeltaNet, Qwen3_5TextConfig

    config = Qwen3_5TextConfig(hidden_size=4096, linear_num_key_heads=16, linear_num_value_heads=32)
    with torch.device("meta"):
        layer = Qwen3_5GatedDeltaNet(config, 0).bfloat16().requires_grad_(False)
        states = torch.empty(1, length, 4096, dtype=torch.bfloat16, requires_grad=True)
    assert linear_attention.install(layer)
    with Counted() as counted:
        layer(
            states, **linear_attention.keywords(layer, Layout.of((0, length), CPU))
        ).sum().backward()
    return counted


@pytest.mark.parametrize("length", [1024, variant(8192)])
def test_the_reference_code_allocates_the_same_for_each_token(length):
    short, long = count_layer(512), count_layer(length)
    assert long.allocated / length < 1.02 * short.allocated / 512
    assert long.allocated / length < 3e6  # The library's loop takes 23 MB a token at 8192 tokens.


class Kernels:
    """Stands in for flash-linear-attention and causal-conv1d, with their signatures and demands.
    Each function is its recurrence, token by token."""

    def __init__(self):
        self.calls = Counter()
        self.fault = None

    def starts(self, name, x, cu_seqlens):
        self.calls[name] += 1
        assert x.shape[0] == 1 and cu_seqlens[-1] == x.shape[1]
        if self.fault == "compiler":
            raise OSError("no C compiler")
        return [0] if self.fault == "leak" else cu_seqlens[:-1].tolist()

    def chunk_gated_delta_rule(self, q, k, v, g, beta, *, use_qk_l2norm_in_kernel, cu_seqlens):
        starts, out = self.starts("delta", q, cu_seqlens), []
        assert use_qk_l2norm_in_kernel
        q, k = (t[0] * (t[0].square().sum(-1, keepdim=True) + 1e-6).rsqrt() for t in (q, k))
        q, k = (t.repeat_interleave(v.shape[2] // t.shape[1], 1) for t in (q, k))
        state = None
        for at, (qt, kt, vt, gt, bt) in enumerate(zip(q, k, v[0], g[0], beta[0], strict=True)):
            state = 0 * kt[..., None] if at in starts else state * gt.exp()[:, None, None]
            error = vt - (state * kt[..., None]).sum(1)
            state = state + kt[..., None] * (bt[:, None] * error)[:, None]
            out.append((state * qt[..., None]).sum(1) * q.shape[-1] ** -0.5)
        return torch.stack(out)[None], None

    def chunk_simple_gla(self, q, k, v, g, *, scale, cu_seqlens):
        starts, out, state = self.starts("scan", q, cu_seqlens), [], None
        for at, (qt, kt, vt, gt) in enumerate(zip(q[0], k[0], v[0], g[0], strict=True)):
            state = 0 if at in starts else state * gt.exp()[:, None, None]
            state = state + kt[..., None] * vt[:, None]
            out.append((state * qt[..., None]).sum(1) * scale)
        return torch.stack(out)[None], None

    def causal_conv1d(self, x, weight, bias=None, *, activation, cu_seqlens, name="convolution"):
        starts, out = self.starts(name, x, cu_seqlens), []
        for begin, end in pairwise([*starts, x.shape[1]]):
            row = functional.pad(x[0, begin:end].t(), (weight.shape[1] - 1, 0))
            out.append(functional.conv1d(row, weight[:, None], bias, groups=len(weight)).t())
        out = torch.cat(out)[None]
        return functional.silu(out) if activation else out, None

    def causal_conv1d_fn(self, x, weight, bias=None, *, seq_idx, activation):
        assert x.stride(1) == 1 and seq_idx.dtype == torch.int32
        ends = functional.pad(seq_idx[0].bincount().cumsum(0), (1, 0))
        options = dict(activation=activation, cu_seqlens=ends, name="compiled convolution")
        return self.causal_conv1d(x.transpose(1, 2), weight, bias, **options)[0].transpose(1, 2)


@pytest.fixture
def on_gpu(tmp_path, monkeypatch):
    """Gives a family its plan, as on a GPU with the named packages."""

    def prepare(family, packages, fault=None):
        model, kernels = open_published(make_published(tmp_path, family)), Kernels()
        kernels.fault = fault
        for name in ("ops.gated_delta_rule", "ops.simple_gla", "modules.causal_conv1d"):
            monkeypatch.setitem(sys.modules, f"fla.{name}", kernels)
        monkeypatch.setitem(sys.modules, "causal_conv1d", kernels)
        with available(FastPath.LINEAR_ATTENTION, packages=packages):
            assert attention.choose(model, "auto", CPU)
        return model, kernels

    return prepare


@pytest.mark.parametrize(
    ("family", "packages", "calls"),
    [
        ("qwen3_5", {"fla"}, {"delta": 1, "convolution": 1}),
        ("nemotron_h", {"fla", "causal_conv1d"}, {"scan": 1, "compiled convolution": 1}),
    ],
)
def test_installed_kernels_get_all_rows_in_one_call(on_gpu, family, packages, calls, capsys):
    model, kernels = on_gpu(family, packages)
    attention.report(model, CPU)
    said = capsys.readouterr()
    assert "of flash-linear-attention" in said.out and "slower" not in said.out + said.err
    kernels.calls.clear()
    with Layout.of((0, 3, 10, 30), CPU).applied():
        model(input_ids=torch.arange(30)[None], use_cache=False)
    assert kernels.calls == calls


@pytest.mark.parametrize("fault", ["compiler", "leak"])
def test_a_broken_kernel_leaves_the_rows_to_the_reference_code(on_gpu, fault, capsys):
    model, kernels = on_gpu("qwen3_5", {"fla"}, fault)
    attention.report(model, CPU)
    said = capsys.readouterr()
    assert "the gated delta rule of flash-linear-attention is not used" in said.err
    assert "the gated delta rule in reference code" in said.out
    assert kernels.calls == {"delta": 1, "convolution": 1}


def test_an_old_triton_on_hopper_makes_only_the_scan_unavailable(monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (9, 0))
    monkeypatch.setattr(cuda, "_has_old_triton", lambda: True)
    monkeypatch.setattr(
        recurrent, "linear_attention_problem", cuda.linear_attention_problem.__wrapped__
    )
    gpu, common = torch.device("cuda"), (torch.bfloat16, (), print)
    assert recurrent.obstacle(DeltaRule(*common, True), gpu, "fla") is None
    scan = MambaScan(*common, print, 64, True, (0, 1))
    assert "install PyTorch 2.13" in recurrent.obstacle(scan, gpu, "fla")


def test_the_warning_on_cuda_names_an_extra_that_nodes_install(capsys):
    with available():
        kernels = plan.choose([DeltaRule(torch.bfloat16, (), print, True)], CPU)
    linear_attention.warn_if_slow(kernels, torch.device("cuda"))
    assert "pip install 'yeto[linear-attention]==" in capsys.readouterr().err
    root = ROOT
    extras = tomllib.loads((root / "pyproject.toml").read_text())["project"]
    assert "flash-linear-attention" in extras["optional-dependencies"]["linear-attention"][0]
    assert ',linear-attention"' in (root / "src/yeto/fleet/catalogue/device.cc").read_text()
