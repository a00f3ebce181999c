# SPDX-License-Identifier: Apache-2.0
"""Small updates survive when trained values become 16-bit. PEFT in float32 is the reference."""

import json
import math

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from shared.models.merging import adapted, open_model, run_merge, share_kept, yeto
from shared.models.model_fixtures import make_family

from yeto import YetoError, merge
from yeto.backends.torch._rounding import ResultRounding
from yeto.tasks.causal_lm._adapter_effect import judge_merge
from yeto.tasks.diffusion.export import _to_fp16

HALVES = [torch.bfloat16, torch.float16]
# With these values of alpha, most of an update is below half a step of the type.
SMALL_ALPHA = {torch.bfloat16: 1e-3, torch.float16: 1.25e-4}


def weights(folder):
    return load_file(folder / "model.safetensors")


class Trained:
    def __init__(self, folder, dtype, alpha, **config):
        self.base = make_family(folder / "base", "llama")
        open_model(self.base).to(dtype).save_pretrained(self.base)
        self.adapter = folder / "adapter"
        model = adapted(self.base, self.adapter, torch.float32, lora_alpha=alpha, **config)
        self.exact = model.merge_and_unload().state_dict()

    def kept_in(self, merged):
        return share_kept(weights(self.base), self.exact, weights(merged))


@pytest.fixture(scope="module")
def small(tmp_path_factory):
    return Trained(tmp_path_factory.mktemp("small"), torch.bfloat16, SMALL_ALPHA[torch.bfloat16])


@pytest.mark.parametrize("dtype", HALVES, ids=str)
@pytest.mark.parametrize("start", [0.0, 2.0**-20, 2.0**-14, 1.0, -1.0, -3.25, 1024.0])
def test_a_value_becomes_a_neighbour_and_is_right_on_average(dtype, start):
    if dtype == torch.bfloat16 and start == 0:
        start = 2.0**-120  # The steps at zero are subnormal in float32 too.
    low = torch.tensor(start, dtype=dtype)
    high = torch.nextafter(low, torch.tensor(math.inf, dtype=dtype))
    count = 40_000
    for share in (0, 1 / 64, 0.5, 0.75):
        value = float(low) + share * (float(high) - float(low))
        rounded = ResultRounding().convert("w", torch.full((count,), value), dtype)
        assert ((rounded == low) | (rounded == high)).all()
        deviation = math.sqrt(share * (1 - share) / count)
        assert float((rounded == high).double().mean()) == pytest.approx(share, abs=4 * deviation)


@pytest.mark.parametrize("dtype", HALVES, ids=str)
def test_exact_values_stay_and_the_largest_does_not_overflow(dtype):
    every = torch.arange(-(2**15), 2**15, dtype=torch.int16).view(dtype)
    finite = every[every.isfinite()]
    assert torch.equal(ResultRounding().convert("w", finite.float(), dtype), finite)
    above = torch.full((1000,), torch.finfo(dtype).max * 1.0002)
    assert ResultRounding().convert("w", above, dtype).isfinite().all()


def test_tensors_get_different_random_numbers_unless_they_may_be_tied():
    values = torch.full((1000,), 1.003)
    head, embedding, other = (
        ResultRounding().convert(name, values, torch.bfloat16)
        for name in ("lm_head.weight", "model.embed_tokens.weight", "model.norm.weight")
    )
    assert torch.equal(head, embedding)
    assert not torch.equal(head, other)


@pytest.mark.parametrize("dtype", HALVES, ids=str)
def test_a_default_merge_keeps_what_nearest_loses(dtype, tmp_path):
    trained = Trained(tmp_path, dtype, SMALL_ALPHA[dtype])
    default = yeto(trained.adapter, "--out", tmp_path / "default")
    nearest = yeto(trained.adapter, "--out", tmp_path / "nearest", "--rounding=nearest")
    assert (default["rounding"], nearest["rounding"]) == ("stochastic", "nearest")
    assert trained.kept_in(tmp_path / "default") == pytest.approx(1, abs=0.1)
    assert trained.kept_in(tmp_path / "nearest") < 0.5
    for report, name in ((default, "default"), (nearest, "nearest")):
        assert report["update_kept"] == pytest.approx(trained.kept_in(tmp_path / name), abs=1e-3)

    base, merged = weights(trained.base), weights(tmp_path / "default")
    update = torch.cat([(trained.exact[name] - base[name]).flatten() for name in base])
    applied = torch.cat([(merged[name].float() - base[name]).flatten() for name in base])
    noise = (applied - default["update_kept"] * update).norm() / update.norm()
    assert default["rounding_noise"] == pytest.approx(float(noise), rel=1e-2)


def test_a_small_update_of_a_module_that_was_trained_whole_is_kept(tmp_path):
    trained = Trained(tmp_path, torch.bfloat16, 6, modules_to_save=["embed_tokens"])
    name = "model.embed_tokens.weight"
    base = weights(trained.base)[name]
    exact = base.float() * 1.001
    path = trained.adapter / "adapter_model.safetensors"
    save_file(load_file(path) | {f"base_model.model.{name}": exact}, path)
    assert yeto(trained.adapter, "--out", tmp_path / "out")["rounding"] == "mixed"
    kept = share_kept({name: base}, {name: exact}, weights(tmp_path / "out"))
    assert kept == pytest.approx(1, abs=0.1)


@pytest.mark.parametrize(("dtype", "alpha"), [(torch.bfloat16, 6), (torch.float32, 1e-3)], ids=str)
def test_nearest_is_used_where_it_loses_nothing(dtype, alpha, tmp_path):
    trained = Trained(tmp_path, dtype, alpha)
    assert yeto(trained.adapter, "--out", tmp_path / "out", "--dtype=bf16")["rounding"] == "nearest"


def test_the_bytes_do_not_depend_on_the_instruction_set_or_the_files(small, tmp_path, monkeypatch):
    yeto(small.adapter, "--out", tmp_path / "best")
    monkeypatch.setenv("YETO_ISA", "base")
    report = yeto(small.adapter, "--out", tmp_path / "plain", "--max-shard=20kB")
    assert len(report["files"]) > 1
    expected = weights(tmp_path / "best")
    for file in report["files"]:
        for name, tensor in load_file(tmp_path / "plain" / file).items():
            assert torch.equal(tensor, expected[name]), name


def test_the_check_fails_if_the_update_is_lost(small, tmp_path):
    check = yeto(small.adapter, "--out", tmp_path / "default", "--check=8")["check"]
    assert check["passed"] and check["effect_kept"] > 0.7
    out = tmp_path / "nearest"
    done = run_merge(small.adapter, "--out", out, "--check=8", "--rounding=nearest", "-o", "json")
    assert done.returncode == 65 and "--rounding stochastic" in done.stderr
    check = json.loads(done.stdout)["check"]
    assert not check["passed"] and check["effect_kept"] < 0.5
    assert (out / "model.safetensors").is_file()


def test_a_merge_that_loses_the_update_warns(small, tmp_path):
    text = run_merge(small.adapter, "--out", tmp_path / "out", "--rounding=nearest").stdout
    assert f"{100 * small.kept_in(tmp_path / 'out'):.1f} % of the update is kept" in text
    assert "part of the training is lost" in text


@pytest.mark.parametrize(
    ("share", "noise", "passed"),
    [(1, 0, True), (1, 0.5, True), (0.8, 0, False), (2, 0, False), (1, 3, False)],
)
def test_the_verdict_compares_the_error_with_the_effect(share, noise, passed):
    base, effect, error = torch.randn(3, 40, 200, generator=torch.Generator().manual_seed(0))
    verdict = judge_merge(base, base + effect, base + share * effect + noise * error + 7)
    assert verdict.passed == passed
    assert verdict.effect_kept == pytest.approx(share, abs=0.1)


def test_an_adapter_without_effect_has_an_unknown_share():
    logits = torch.arange(12.0).view(3, 4)
    verdict = judge_merge(logits, logits, logits)
    assert verdict.passed and verdict.effect_kept is None
    assert not judge_merge(logits, logits, logits * math.nan).passed


def test_a_whole_model_is_converted_as_a_learner_would_save_it(small, tmp_path):
    yeto(small.adapter, "--out", tmp_path / "wide", "--dtype=fp32")
    report = yeto(tmp_path / "wide", "--out", tmp_path / "half", "--dtype=bf16")
    assert (report["rounding"], report["update_kept"]) == ("stochastic", None)
    assert small.kept_in(tmp_path / "half") == pytest.approx(1, abs=0.1)
    half = open_model(tmp_path / "half").state_dict()
    for name, tensor in weights(tmp_path / "wide").items():
        assert torch.equal(half[name], ResultRounding().convert(name, tensor, torch.bfloat16))


def test_a_whole_model_of_another_trainer_is_copied(small, tmp_path):
    assert yeto(small.base, "--out", tmp_path / "copy")["rounding"] is None
    torch.testing.assert_close(weights(tmp_path / "copy"), weights(small.base), rtol=0, atol=0)
    refusal = yeto(small.base, "--out", tmp_path / "checked", "--check=1", code=64)
    assert "--check needs an adapter" in refusal["what"]


def test_a_whole_model_takes_files_only_from_its_own_base(small, tmp_path):
    yeto(small.adapter, "--out", tmp_path / "whole")
    yeto(tmp_path / "whole", "--out", tmp_path / "right", "--base", small.base)
    other = make_family(tmp_path / "other", "llama")
    refusal = yeto(tmp_path / "whole", "--out", tmp_path / "wrong", "--base", other, code=65)
    assert "not the base model" in refusal["what"]


@pytest.mark.slow(reason="loads three models in a new process")
def test_a_failed_check_is_a_model_error_in_python(small, tmp_path):
    with pytest.raises(YetoError, match="does not behave like") as caught:
        merge(small.adapter, tmp_path / "out", rounding="nearest", check=8)
    assert caught.value.code == "E_MODEL"


def test_a_diffusion_export_keeps_factors_below_the_smallest_fp16(capsys):
    tensors = {"x.lora_up.weight": np.full((4000, 4), 2e-8, np.float32)}
    assert not _to_fp16(tensors, "nearest")["x.lora_up.weight"].any()
    assert " 0.0 % of the update is kept" in capsys.readouterr().err
    kept = _to_fp16(tensors, "auto")["x.lora_up.weight"]
    assert kept.mean(dtype=np.float64) == pytest.approx(2e-8, rel=0.05)
