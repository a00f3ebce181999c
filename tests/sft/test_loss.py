# SPDX-License-Identifier: Apache-2.0
"""The chunked loss against the plain one: every kind of head, any weights, bounded memory."""

import subprocess
import sys
from typing import Any

import pytest
import torch
from shared.combinations import pairs
from shared.paths import PYTHON_SOURCES, TESTS
from shared.training.loss_inputs import WIDTH, Model, _Out, make_batch
from shared.training.meta_counter import Counted
from torch.nn import functional

from yeto.tasks.causal_lm.batch import Batch
from yeto.tasks.causal_lm.loss import TargetLoss


def plain(model: Model, batch: Batch) -> torch.Tensor:
    logits = model(input_ids=batch.ids, position_ids=None, use_cache=False).logits
    losses = functional.cross_entropy(
        logits.flatten(0, 1)[batch.positions], batch.labels, reduction="none"
    )
    return losses.sum() if batch.weights is None else (losses * batch.weights).sum()


FORMS: list[dict[str, Any]] = [
    {},
    {"final_logit_softcapping": 2.0},
    {"logit_scale": 0.25},
    {"logits_scaling": 8.0, "final_logit_softcapping": 1.5},
]


@pytest.mark.parametrize(
    ("vocabulary", "form", "fractional"), pairs([7, 1000, 50_000], FORMS, [False, True])
)
def test_chunked_equals_plain(vocabulary: int, form: dict[str, Any], fractional: bool) -> None:
    model = Model(vocabulary, bias=vocabulary != 1000, **form)
    batch = make_batch(vocabulary, fractional)
    chunked = TargetLoss(model, chunk_bytes=vocabulary * 4 * 7)
    assert chunked.agrees(batch)
    found = []
    for value in (chunked(batch), plain(model, batch)):
        model.zero_grad()
        value.backward()
        found.append((float(value.detach()), [p.grad.clone() for p in model.parameters()]))
    assert found[0][0] == pytest.approx(found[1][0], rel=1e-5)
    for got, want in zip(found[0][1], found[1][1], strict=True):
        assert float((got - want).norm()) <= 1e-5 * float(want.norm())


def test_weights_of_one_are_no_weights() -> None:
    model, batch = Model(50, bias=True), make_batch(50, False)
    ones = Batch(batch.ids, batch.positions, batch.labels, 80, (), torch.ones(40))
    assert batch.weight_sum == ones.weight_sum == 40
    loss = TargetLoss(model)
    assert float(loss(batch).detach()) == pytest.approx(float(loss(ones).detach()), rel=1e-6)


@pytest.mark.parametrize("dtype, targets", [(torch.float32, 16), (torch.bfloat16, 40)])
def test_the_probe_makes_logits_of_its_targets_only(dtype, targets) -> None:
    model, batch, rows = Model(50, bias=False).to(dtype), make_batch(50, False), []
    model.head.register_forward_hook(lambda _module, inputs, _out: rows.append(inputs[0].numel()))
    assert TargetLoss(model).agrees(batch)
    assert rows and max(rows) == targets * WIDTH < batch.ids.numel() * WIDTH
    assert torch.is_grad_enabled()


def test_an_unknown_factor_is_found_and_goes_the_plain_way() -> None:
    model, batch = Model(50, bias=False), make_batch(50, False)
    model.head.register_forward_hook(lambda *_: None)  # harmless: the head is called as a module
    assert TargetLoss(model).agrees(batch)
    forward = model.forward
    model.forward = lambda **inputs: _Out(logits=forward(**inputs).logits * 0.5)  # type: ignore
    loss = TargetLoss(model)
    assert not loss.agrees(batch) and not loss.selective
    assert float(loss(batch).detach()) == pytest.approx(float(plain(model, batch).detach()))


MEMORY = """
import resource, sys, torch
sys.path[:0] = sys.argv[1:3]
torch.set_num_threads(1)
from shared.training.loss_inputs import Model, make_batch
from yeto.tasks.causal_lm.loss import TargetLoss
model, batch = Model(50_000, bias=False, **eval(sys.argv[3])), make_batch(50_000, True, 2_000)
small = make_batch(50_000, True, 8)
loss = TargetLoss(model, chunk_bytes=32 << 20)
loss(small).backward()
before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
loss(batch).backward()
print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before)
"""


@pytest.mark.slow(reason="imports PyTorch in another process")
@pytest.mark.parametrize("form", FORMS[:2])
def test_at_most_three_chunks_of_logits_exist(form: dict[str, Any]) -> None:
    """Full logits would be 400 MB; also with a head that is trained."""

    command = [sys.executable, "-c", MEMORY, str(TESTS), str(PYTHON_SOURCES), repr(form)]
    out = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert int(out.split()[-1]) <= 3 * (32 << 10)


@pytest.mark.parametrize("size", [4, 8, 12, 16, 24])
def test_a_soft_cap_in_bf16_keeps_the_chunked_loss(size):
    model = Model(1000, bias=False, final_logit_softcapping=30.0)
    with torch.no_grad():
        model.head.weight.mul_(size)
    assert TargetLoss(model.bfloat16()).agrees(make_batch(1000, False))


def test_one_chunk_of_float32_logits_exists_at_a_time():
    model, batch = Model(50_000, bias=False), make_batch(50_000, False, 100)
    model.head.requires_grad_(False)
    with Counted() as counted:
        TargetLoss(model, chunk_bytes=4 << 20)(batch).backward()
    assert counted.peak < 1.1 * (4 << 20)
