# SPDX-License-Identifier: Apache-2.0
"""The comparison that each kernel must pass, and the plan that is made with it."""

import json
from dataclasses import dataclass

import pytest
import torch
from shared.combinations import slow_except
from shared.models.family_fixtures import PUBLISHED, make_published
from shared.models.kernel_fixtures import available
from shared.models.model_fixtures import load, make_bin, make_family

from yeto.kernels import plan
from yeto.kernels.check import Tolerance
from yeto.kernels.norms import Norm
from yeto.kernels.operation import Operation, Sample
from yeto.kernels.plan import Candidate, Verdict
from yeto.learner import fast_paths
from yeto.learner.fast_paths import FastPath
from yeto.self_test import kernels
from yeto.tasks.causal_lm.batch import pack
from yeto.tasks.causal_lm.loss import TargetLoss

CPU = torch.device("cpu")
DTYPES = [torch.bfloat16, torch.float16, torch.float32]


@dataclass(frozen=True)
class Product(Operation):
    name = "the product"
    time = 0

    def reference(self, _ends, x, weight):
        return x @ weight


def product(dtype=torch.bfloat16):
    return Product(dtype, [Sample("x", (211, 256), dtype, 0), Sample("w", (256, 64), dtype)])


def in_halves(_operation, _ends, x, weight):
    return x[:, :128] @ weight[:128] + x[:, 128:] @ weight[128:]


def too_large(*arguments):
    return 1.04 * in_halves(*arguments)


def crashing(*_):
    raise OSError("no C compiler")


@pytest.mark.parametrize("dtype", DTYPES)
def test_other_rounding_passes_and_a_product_that_is_4_percent_too_large_fails(dtype):
    assert product(dtype).compare(in_halves, CPU).ratio < 0.5
    assert product(dtype).compare(too_large, CPU).ratio > 2


def test_fp8_in_place_of_bf16_fails():
    def rounded(x):
        return x + (x.to(torch.float8_e4m3fn).to(x.dtype) - x).detach()

    assert not product().compare(lambda _o, _e, x, w: rounded(x) @ w, CPU).passed


@pytest.mark.parametrize("zeroed", [0, 5])
def test_a_norm_that_zeroes_the_last_five_of_32773_rows_fails(zeroed):
    def kernel(_operation, _ends, weight, x):
        assert len(x) == 32773
        is_kept = torch.arange(len(x))[:, None] < len(x) - zeroed
        return torch.rms_norm(x, weight.shape, weight, 1e-6) * is_kept

    found = Norm.of(32, torch.bfloat16, 1e-6).compare(kernel, CPU)
    assert found.passed == (not zeroed)


@pytest.mark.parametrize("of_median", [False, True])
@pytest.mark.parametrize("position", range(3))
@pytest.mark.parametrize("value", [torch.nan, torch.inf])
def test_a_value_that_is_not_finite_never_passes(of_median, position, value):
    tensors = torch.ones(3, 9, 4)
    tensors[position, 5, 2] = value
    assert not Tolerance(0.01, of_median).compare("it", *tensors).passed


def test_a_row_that_should_be_zero_may_have_the_rounding_error_of_the_others():
    reference = torch.ones(9, 4).index_fill(0, torch.tensor(0), 0)
    tolerance = Tolerance.of(torch.bfloat16)
    assert tolerance.compare("it", reference + 0.002, reference, reference).passed
    assert tolerance.compare("it", *torch.zeros(3, 9, 4)).passed


def test_the_bound_grows_with_the_plain_versions_error():
    ones, tolerance = torch.ones(9, 4), Tolerance.of(torch.bfloat16)
    assert tolerance.compare("it", 1.1 * ones, ones, 0.95 * ones).ratio == pytest.approx(0.5, 1e-3)


def test_the_first_right_candidate_is_taken_and_only_rejections_warn(monkeypatch, capsys):
    monkeypatch.setattr(fast_paths, "_off", {FastPath.LORA})
    candidates = [
        Candidate("off", FastPath.LORA, in_halves),
        Candidate("excluded", FastPath.LIGER, in_halves, excluded_by=("sdpa",)),
        Candidate("missing", FastPath.EXPERTS, in_halves),
        Candidate("unfit", FastPath.LIGER, in_halves, lambda *_: "it is too narrow"),
        Candidate("crashing", FastPath.LIGER, crashing),
        Candidate("wrong", FastPath.LIGER, too_large),
        Candidate("right", FastPath.LIGER, in_halves, package="a_library"),
        Candidate("slower", FastPath.LIGER, crashing),
    ]
    monkeypatch.setitem(plan.TABLE, Product, candidates)
    with available(FastPath.LIGER):
        chosen = plan.choose([product(), product()], CPU, "sdpa")
    (choice,) = chosen.choices
    verdicts = [Verdict.UNAVAILABLE] * 4 + [Verdict.REJECTED] * 2 + [Verdict.PASSED]
    assert [one.verdict for one in choice.trials] == verdicts
    assert chosen.kernel(product()) is in_halves and plan.PLAIN.kernel(product()) is None
    assert fast_paths.path_of("a_library.ops") is FastPath.LIGER
    chosen.report(torch.device("cuda"))
    said = capsys.readouterr()
    assert (said.out + said.err).count("not used") == 2
    assert "crashing is not used: OSError: no C compiler" in said.err
    assert "wrong is not used: " in said.err and "from the reference by 0.04" in said.err
    assert "kernel for the product: right (off: this fast path is off; " in said.out


def test_a_training_pass_asks_only_for_planned_operations_and_checks_nothing(tmp_path, monkeypatch):
    adapted = load(make_family(tmp_path, "gemma2"), "--gradient-checkpointing=on")
    planned = {one.operation for one in plan.plan_of(adapted.base).choices}
    recorder = plan.Recorder()
    recorder.attach(adapted.base)
    monkeypatch.setattr(Tolerance, "compare", crashing)
    TargetLoss(adapted.model)(pack([make_bin((9, 7))])).backward()
    assert set(recorder.operations) == planned


@pytest.mark.parametrize("family", slow_except(PUBLISHED, "qwen3_5", "nemotron_h"))
def test_each_reference_takes_the_mixed_types_of_full_tuning(family, tmp_path, capsys):
    adapted = load(make_published(tmp_path, family), "--dtype=bf16", "--tuning=full")
    for choice in plan.plan_of(adapted.base).choices:
        assert choice.operation.compare(type(choice.operation).reference, CPU).passed
    assert "not used" not in capsys.readouterr().err


def test_the_command_checks_and_times_each_candidate(tmp_path, monkeypatch, capsys):
    def kernel(operation, ends, *tensors):
        return operation.reference(ends, *tensors)

    candidates = [Candidate(one.__name__, FastPath.EXPERTS, one) for one in (kernel, crashing)]
    monkeypatch.setitem(plan.TABLE, plan.LongAttention, candidates)
    with available(FastPath.EXPERTS):
        assert kernels.main([str(make_family(tmp_path, "llama")), "--", "--device=cpu"]) == 1
    lines = [line for line in capsys.readouterr().out.splitlines() if line.startswith("{")]
    *of_attention, right, wrong = map(json.loads, lines)
    assert [one["verdict"] for one in of_attention] == ["unavailable"] * 4
    assert right["error_over_bound"] == 0 and right["seconds"] > 0 < right["reference_seconds"]
    assert (wrong["verdict"], wrong["seconds"]) == ("rejected", None)
