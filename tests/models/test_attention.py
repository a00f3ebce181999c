# SPDX-License-Identifier: Apache-2.0
"""Attention by rows: its values, its kernels and their guard, and its cost at real shapes."""

import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from shared.combinations import VARIANT
from shared.models.kernel_fixtures import available
from shared.models.model_fixtures import load, make_family, make_options
from shared.training.meta_counter import Counted

from yeto.decoder.layout import Layout
from yeto.errors import YetoError
from yeto.kernels import cudnn_attention, flash_attention, plan
from yeto.kernels.attention import Attention
from yeto.kernels.flash_attention import PACKAGE, VARLEN
from yeto.learner.fast_paths import FastPath
from yeto.tasks.causal_lm import attention
from yeto.tasks.causal_lm.task import CausalLM

HEADS, GROUPS, WIDTH = 4, 2, 8
CPU, GB = torch.device("cpu"), 10**9


def row_mask(heads, ends, window):
    return attention.RowMask(Layout.of(ends, heads.device, len(heads)), window)


def expected(
    q: torch.Tensor, k: torch.Tensor, v: torch.Tensor, ends: tuple[int, ...], more: dict[str, Any]
) -> torch.Tensor:
    """One L×L mask for everything."""
    at = torch.arange(q.shape[2])
    row = torch.bucketize(at, torch.tensor(ends[1:]), right=True)
    back = at[:, None] - at[None]
    mask = (row[:, None] == row[None]) & (back >= 0) & (back < (more["window"] or 10**6))
    scores = q @ k.repeat_interleave(HEADS // GROUPS, 1).transpose(2, 3) * WIDTH**-0.5
    if more["softcap"]:
        scores = torch.tanh(scores / more["softcap"]) * more["softcap"]
    scores = scores.masked_fill(~mask, float("-inf"))
    if more["s_aux"] is not None:
        sinks = more["s_aux"].view(1, -1, 1, 1).expand(*scores.shape[:3], 1)
        scores = torch.cat([scores, sinks], dim=-1)
    chances = scores.softmax(dim=-1)[..., : q.shape[2]]
    return (chances @ v.repeat_interleave(HEADS // GROUPS, 1)).transpose(1, 2)


@pytest.mark.parametrize("window", [None, 1, 5, 16, 40])
@pytest.mark.parametrize("softcap", [None, 0.7])
@pytest.mark.parametrize("sinks", [False, True])
def test_a_token_sees_its_row_within_the_window(
    window: int | None, softcap: float | None, sinks: bool
) -> None:
    ends = (0, 3, 20, 37)
    generator = torch.Generator().manual_seed(2)
    q = torch.randn(1, HEADS, ends[-1], WIDTH, generator=generator)
    k, v = torch.randn(2, 1, GROUPS, ends[-1], WIDTH, generator=generator)
    more = {"softcap": softcap, "s_aux": torch.randn(HEADS) if sinks else None}
    found, _ = attention.attend(None, q, k, v, row_mask(q, ends, window), **more)
    torch.testing.assert_close(found, expected(q, k, v, ends, {"window": window, **more}))


def test_generation_with_a_cache_equals_one_pass(tmp_path: Path) -> None:
    folder = make_family(tmp_path / "m", "gemma2")
    model = load(folder).model.eval()
    ids = torch.arange(30, 45)[None]
    with torch.no_grad():
        made = model.generate(
            input_ids=ids, attention_mask=torch.ones_like(ids), max_new_tokens=12, do_sample=False
        )
        whole = model(input_ids=made[:, :-1], use_cache=False).logits[0, 14:].argmax(dim=-1)
    assert torch.equal(whole, made[0, 15:])


@pytest.mark.parametrize("backend", ["flash-attn-2", "flex"])
def test_a_backend_that_is_not_there_is_refused(tmp_path: Path, backend: str) -> None:
    folder = make_family(tmp_path / "m", "llama")
    with pytest.raises(YetoError, match="needs a CUDA device") as caught:
        load(folder, "--attention-backend", backend)
    assert caught.value.code == "E_CONFLICT" and "sdpa" in caught.value.hint


def test_masks_of_the_library_take_over_where_ours_do_not_fit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = make_family(tmp_path / "m", "llama")

    def refuse(*_: Any) -> Any:
        raise ValueError

    monkeypatch.setattr("yeto.kernels.attention._row", refuse)
    adapted = load(folder)
    assert adapted.packs and adapted.base.config._attn_implementation == "sdpa"


def test_a_backend_is_refused_before_the_model_is_fetched(tmp_path):
    with pytest.raises(YetoError, match="needs a CUDA device"):
        CausalLM.fetch(make_options(tmp_path / "missing", "--attention-backend", "flash-attn-2"))


def test_flash_attention_needs_no_package_on_cuda():
    attention.check_backend("flash-attn-2", torch.device("cuda"), torch.bfloat16)
    with pytest.raises(YetoError, match="bf16"):
        attention.check_backend("flash-attn-2", torch.device("cuda"), torch.float32)


def planned(call, backend="auto"):
    """A layer with the plan for what `call` computes with it."""
    layer, recorder = torch.nn.Identity(), plan.Recorder()
    recorder.attach(layer)
    call(layer)
    plan.choose(recorder.operations, CPU, backend).attach(layer)
    return layer


def compare(window, softcap, sinks, dtype, tolerance, batch=1, value_width=WIDTH, backend="auto"):
    """Checks the output and all gradients against autograd through one dense mask. Returns the
    names in the plan."""
    ends = (0, 3, 20, 37) if batch == 1 else (0, 37)
    generator = torch.Generator().manual_seed(2)
    shapes = [(HEADS, WIDTH), (GROUPS, WIDTH), (GROUPS, value_width)]
    leaves = [torch.randn(batch, heads, 37, width, generator=generator) for heads, width in shapes]
    leaves += [torch.randn(HEADS, generator=generator)] * sinks
    leaves = [leaf.to(dtype).requires_grad_() for leaf in leaves]
    more = {"softcap": softcap, "s_aux": leaves[3] if sinks else None}

    def call(layer):
        return attention.attend(layer, *leaves[:3], row_mask(leaves[0], ends, window), **more)[0]

    layer = planned(call, backend)
    with Counted() as compare.counted:
        found = call(layer)
    wanted = expected(*(leaf.float() for leaf in leaves[:3]), ends, {"window": window, **more})
    weights = torch.randn(wanted.shape, generator=generator)
    ours, theirs = (
        [out, *torch.autograd.grad(out, leaves, weights.to(out))] for out in (found, wanted)
    )
    for got, want in zip(ours, theirs, strict=True):
        assert (got.float() - want.float()).norm() <= tolerance * want.float().norm()
    return set(plan.plan_of(layer).names)


@pytest.mark.parametrize("window", [None, 5, 16])
@pytest.mark.parametrize(("softcap", "sinks"), [(0.7, False), (None, True), (None, False)])
def test_blocks_of_queries_give_the_same_values_and_gradients(window, softcap, sinks, monkeypatch):
    monkeypatch.setattr("yeto.kernels.attention.BLOCK_SCORES", 150)
    compare(window, softcap, sinks, torch.float32, 1e-5, value_width=4)
    assert compare.counted.calls["_softmax"] > 3  # There are three rows.


class FlashOnCpu:
    """The two CUDA operators, after algorithms 1 and 2 of FlashAttention-2.
    Like them, the backward pass trusts the output and the log-sum-exp that it is given."""

    def __init__(self):
        self.fault = None

    def scores(self, q, k, ends, key_ends, causal, scale, window_size_left, window_size_right, **_):
        assert q.dtype != torch.float32 and ends.dtype == torch.int32 and q.stride(-1) == 1
        assert window_size_right == 0 and causal == (window_size_left == -1)
        if self.fault == "old GPU":
            raise RuntimeError("FlashAttention only supports Ampere GPUs or newer.")
        asking, at = torch.arange(len(q)), torch.arange(len(k))
        row = torch.bucketize(asking, ends[1:], right=True)
        back = (asking + (key_ends - ends)[row + 1])[:, None] - at
        seen = row[:, None] == torch.bucketize(at, key_ends[1:], right=True)
        seen = (seen | (self.fault == "leak")) & (back >= 0)
        seen &= causal | (back <= window_size_left)
        return (torch.einsum("qhd,khd->hqk", q.float(), k) * scale).masked_fill(~seen, -torch.inf)

    def forward(self, q, k, v, ends, key_ends, longest, _longest, _p, causal, _debug, **options):
        assert longest == ends.diff().max() and k.shape == v.shape
        k, v = (t.float().repeat_interleave(q.shape[1] // t.shape[1], 1) for t in (k, v))
        scores = self.scores(q, k, ends, key_ends, causal, **options)
        out = torch.einsum("hqk,khd->qhd", scores.softmax(-1), v).to(q.dtype).contiguous()
        return out, scores.logsumexp(-1), *(torch.empty(0) for _ in range(3))

    def backward(self, grad, q, k, v, out, lse, ends, key_ends, _q, _k, _p, causal, *_, **options):
        groups, grad = q.shape[1] // k.shape[1], grad.float()
        k, v = (t.float().repeat_interleave(groups, 1) for t in (k, v))
        p = (self.scores(q, k, ends, key_ends, causal, **options) - lse[..., None]).exp()
        ds = p * (torch.einsum("qhd,khd->hqk", grad, v) - (grad * out).sum(-1).t()[..., None])
        ds *= options["scale"] * (1.04 if self.fault == "gradient" else 1)
        dk, dv = (torch.einsum("hqk,qhd->khd", a, b) for a, b in ((ds, q.float()), (p, grad)))
        dk, dv = (t.unflatten(1, (-1, groups)).sum(2) for t in (dk, dv))
        return tuple(t.to(q.dtype) for t in (torch.einsum("hqk,khd->qhd", ds, k), dk, dv))


@pytest.fixture
def flash() -> Iterator[FlashOnCpu]:
    double = FlashOnCpu()
    with (
        torch.library._scoped_library("aten", "IMPL") as library,
        available(FastPath.FLASH_ATTENTION),
    ):
        library.impl("_flash_attention_forward", double.forward, "CPU")
        library.impl("_flash_attention_backward", double.backward, "CPU")
        yield double


@pytest.mark.parametrize("window", [None, 5, 40])
@pytest.mark.parametrize("sinks", [False, True])
@pytest.mark.parametrize("shape", [{}, {"batch": 2}, {"value_width": 4}])
def test_the_variable_length_kernel_is_given_rows_windows_and_sinks(flash, window, sinks, shape):
    assert compare(window, None, sinks, torch.bfloat16, 0.02, **shape) == {VARLEN}
    assert compare.counted.calls["_varlen_attn"] == 1


@pytest.mark.parametrize("fault", [None, "old GPU", "leak", "gradient"])
def test_a_wrong_variable_length_kernel_is_left_at_start(flash, fault, tmp_path, capsys):
    flash.fault = fault
    adapted = load(make_family(tmp_path, "llama"), "--dtype", "bf16")
    assert adapted.packs
    attention.report(adapted.base, CPU)
    said = capsys.readouterr()
    taken = "scaled_dot_product_attention" if fault else VARLEN
    assert f"attention: yeto_rows ({taken})" in said.out
    assert not torch.backends.cuda.cudnn_sdp_enabled()
    assert said.err.count("FlashAttention is not used") == bool(fault)


@pytest.mark.parametrize(("window", "softcap"), [(None, 0.7), (5, 0.7), (None, None)])
def test_the_package_flash_attn_is_called_by_our_attention(flash, monkeypatch, window, softcap):
    """It takes what PyTorch's copy cannot, and with --attention-backend flash-attn-2 all."""

    def varlen_func(q, k, v, ends, key_ends, *_, softmax_scale, causal, window_size, **more):
        assert causal and softmax_scale == WIDTH**-0.5 and not more.pop("deterministic")
        more |= {"window": window_size[0] + 1, "s_aux": None}
        rows = zip(key_ends[1:], ends.diff(), strict=True)
        kept = [at for end, count in rows for at in range(end - count, end)]
        q = q.new_zeros(len(k), *q.shape[1:]).index_copy(0, torch.tensor(kept), q)
        heads = (one.float().transpose(0, 1)[None] for one in (q, k, v))
        return expected(*heads, key_ends.tolist(), more)[0, kept].to(q.dtype)

    package = SimpleNamespace(flash_attn_varlen_func=varlen_func)
    monkeypatch.setitem(sys.modules, "flash_attn", package)
    monkeypatch.setattr(
        flash_attention.metadata, "distributions", lambda name: [name == "flash-attn"]
    )
    backend = "auto" if softcap else "flash-attn-2"
    assert compare(window, softcap, False, torch.bfloat16, 0.02, backend=backend) == {PACKAGE}


@pytest.mark.parametrize(
    ("faults", "taken"), [((None, None), 3), (("leak", None), 4), (("import", "gradient"), None)]
)
def test_the_first_newer_flash_attention_that_is_right_is_taken(flash, monkeypatch, faults, taken):
    """PyTorch's registry is the real one, and its implementations only set the double's fault."""
    registry = sys.modules["torch.nn.attention._registry"]

    def register(fault):
        if fault == "import":
            raise ImportError("undefined symbol")
        flash.fault = fault
        return SimpleNamespace(remove=lambda: setattr(flash, "fault", None))

    for name, fault in zip(("FA3", "FA4"), faults, strict=True):
        monkeypatch.setitem(registry._FLASH_ATTENTION_IMPLS, name, lambda f=fault: register(f))
    monkeypatch.setattr(registry, "_FLASH_ATTENTION_ACTIVE", None)
    monkeypatch.setattr(flash_attention, "_version_obstacle", lambda *_: None)
    monkeypatch.setattr(flash_attention, "_active", 2)
    names = compare(5, None, False, torch.bfloat16, 0.02)
    assert registry.current_flash_attention_impl() == (taken and f"FA{taken}")
    assert names == {f"FlashAttention-{taken}" if taken else VARLEN}


@pytest.fixture
def cudnn(flash, monkeypatch):
    """The CPU's SDPA stands for cuDNN, and a row of 17 tokens is long."""
    monkeypatch.setattr(cudnn_attention, "_device_obstacle", lambda *_: None)
    monkeypatch.setattr(cudnn_attention, "LONG_ROW", 17)
    with available(FastPath.FLASH_ATTENTION, FastPath.CUDNN_ATTENTION):
        yield


@pytest.mark.parametrize("shape", [{}, {"batch": 2}, {"value_width": 4}])
def test_long_rows_are_padded_for_cudnn_beside_short_ones(cudnn, shape):
    assert compare(None, None, False, torch.bfloat16, 0.02, **shape) == {
        VARLEN,
        cudnn_attention.NAME,
    }
    assert compare.counted.calls["_varlen_attn"] == ("batch" not in shape)


@pytest.mark.parametrize("more", [(5, None, False), (None, 0.7, False), (None, None, True)])
def test_cudnn_gets_no_window_soft_cap_or_sinks(cudnn, more):
    assert cudnn_attention.NAME not in compare(*more, torch.bfloat16, 0.02)


def test_a_wrong_cudnn_is_left_at_start(cudnn, monkeypatch, capsys):
    honest = cudnn_attention._padded
    monkeypatch.setattr(cudnn_attention, "_padded", lambda *given: 1.02 * honest(*given))
    assert compare(None, None, False, torch.bfloat16, 0.02) == {VARLEN}
    assert f"{cudnn_attention.NAME} is not used" in capsys.readouterr().err


def test_cudnn_builds_few_plans_and_gets_little_padding():
    lengths = range(cudnn_attention.LONG_ROW, 1 << 18, 61)
    padded = [cudnn_attention.padded_length(length) for length in lengths]
    assert len(set(padded)) < 100
    assert all(1 <= more / length <= 17 / 16 for more, length in zip(padded, lengths, strict=True))


def test_full_tuning_takes_the_variable_length_kernel_under_autocast(flash, tmp_path, capsys):
    adapted = load(make_family(tmp_path, "gpt_oss"), "--dtype", "bf16", "--tuning", "full")
    assert adapted.packs
    attention.report(adapted.base, CPU)
    assert f"attention: yeto_rows ({VARLEN}, " in capsys.readouterr().out


def count(heads, groups, width, ends, window=None, sinks=False, varlen=True, **more):
    """One layer's attention in bf16 on the meta device, forward and backward."""
    meta = dict(device="meta", dtype=torch.bfloat16, requires_grad=True)
    inputs = [torch.empty(1, ends[-1], n, width, **meta) for n in (heads, groups, groups)]
    more["s_aux"] = torch.empty(heads, **meta) if sinks else None
    layer = torch.nn.Identity()
    if varlen and width <= 256 and "softcap" not in more:
        kernel = partial(flash_attention.with_pytorch, version=2)
        layer.kernel_plan = SimpleNamespace(
            kernel=lambda one: kernel if type(one) is Attention else None
        )
    with Counted() as counted:
        mask = row_mask(inputs[0], tuple(ends), window)
        out, _ = attention.attend(layer, *(t.transpose(1, 2) for t in inputs), mask, **more)
        out.backward(torch.empty_like(out))
    return counted


@pytest.mark.parametrize("layer", [{}, {"window": 16}, {"sinks": True}])
def test_128_rows_are_one_kernel_call(layer):
    ends = [row * (row + 1) // 2 for row in range(129)]
    many, two = (count(32, 8, 128, rows, **layer) for rows in (ends, (0, 100, ends[-1])))
    assert many.calls["_varlen_attn"] == many.calls["_varlen_attn_backward"] == 1
    assert many.calls == two.calls


@pytest.mark.parametrize("window", [None, 128])
def test_a_row_of_32768_tokens_of_gpt_oss_needs_less_than_3_gb(window):
    assert count(64, 8, 64, (0, 32768), window, sinks=True).peak < 3 * GB


@VARIANT
@pytest.mark.parametrize(
    "layer",
    [
        pytest.param(dict(heads=64, groups=8, width=64, sinks=True, varlen=False), id="gpt-oss"),
        pytest.param(dict(heads=16, groups=8, width=256, softcap=50.0), id="Gemma 2"),
        pytest.param(dict(heads=16, groups=2, width=512), id="Gemma 4"),
    ],
)
def test_long_rows_need_linear_memory_without_a_fused_kernel(layer):
    length = 8192
    assert count(ends=(0, length), **layer).peak < 1.5 * GB + 100_000 * length


def test_a_window_allocates_linearly_without_a_fused_kernel():
    short, long = (count(64, 8, 64, (0, n), 128, sinks=True, varlen=False) for n in (512, 2048))
    assert long.allocated < 4.6 * short.allocated


def test_grouped_heads_are_repeated_for_the_memory_efficient_kernel(monkeypatch):
    seen = []

    def record(query, key, value, *_, enable_gqa, **__):
        seen.append((key.shape[1], value.shape[1], enable_gqa))
        return query

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", record)
    count(16, 2, 512, (0, 64), window=32)
    assert seen == [(16, 16, False)] * 2
