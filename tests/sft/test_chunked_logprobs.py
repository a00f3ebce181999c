# SPDX-License-Identifier: Apache-2.0
"""Chunked log-probs against PyTorch's log_softmax on whole logits."""

import math
from pathlib import Path

import pytest
import torch

from yeto.decoder.head import Head, Sampler

VOCABULARY, WIDTH = 50, 8


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("softcap", [None, 1.5])
@pytest.mark.parametrize("bias", [False, True], ids=["matrix", "module"])
@pytest.mark.parametrize("trained", [False, True], ids=["frozen", "trained"])
@pytest.mark.parametrize(("size", "targets"), [(1, 30), (4, 30), (100, 30), (4, 0)])
def test_values_and_gradients_are_those_of_whole_logits(
    size, targets, trained, bias, softcap, dtype
):
    torch.manual_seed(0)
    layer = torch.nn.Linear(WIDTH, VOCABULARY, bias, dtype=dtype).requires_grad_(trained)
    states = torch.randn(2, 9, WIDTH, dtype=dtype, requires_grad=True)
    positions, labels = torch.randint(18, (targets,)), torch.randint(3, (targets,)) * 20
    head = Head(layer if bias else layer.weight, VOCABULARY, 4 * VOCABULARY * size, 2.0, softcap)
    found = head.targets(states, positions, labels, Sampler(0.7)).logprobs

    logits = 2.0 * layer(states).flatten(0, 1).float()
    if softcap:
        logits = softcap * torch.tanh(logits / softcap)
    expected = (logits / 0.7).log_softmax(1)[positions, labels]
    weights, inputs = torch.randn(targets), [states, *(layer.parameters() if trained else ())]
    ours, theirs = ([one, *torch.autograd.grad(one, inputs, weights)] for one in (found, expected))
    for one, other in zip(ours, theirs, strict=True):
        assert (one - other).norm() <= (1e-5 if dtype == torch.float32 else 1e-2) * other.norm()


def test_a_kernel_gets_chunks_of_the_same_bytes_from_a_float32_copy_of_the_head(monkeypatch):
    def kernel(logits, _labels, _softcap):
        sizes.append(logits.nbytes)
        return torch.zeros(len(logits))

    monkeypatch.setattr("yeto.decoder.head.cross_entropy_", kernel)
    layer, sizes = torch.nn.Linear(WIDTH, VOCABULARY), []
    layer.register_forward_pre_hook(lambda _layer, inputs: inputs[0].float())
    hidden, labels = torch.ones(8, WIDTH, dtype=torch.bfloat16), torch.arange(8)
    Head(layer, VOCABULARY, 16 * VOCABULARY, is_fused=True).loss(hidden, labels, None)
    assert sizes == [16 * VOCABULARY] * 2


def test_small_probabilities_keep_their_scaled_gradient_in_float16():
    """Each of the other tokens has a probability of 2e-8, which float16 rounds to 0."""
    weight = torch.zeros(1000, 2, dtype=torch.float16)
    weight[0, 0], weight[1:, 1] = 17.75, 1
    states = torch.tensor([[1.0, 0.0]], dtype=torch.float16, requires_grad=True)
    first = torch.zeros(1, dtype=torch.int64)
    logprobs = Head(weight, 1000, 1 << 20).targets(states, first, first, Sampler()).logprobs
    (1024 * logprobs).sum().backward()
    assert float(states.grad[0, 1]) == pytest.approx(-1024 * 999 * math.exp(-17.75), rel=0.01)


@pytest.mark.slow(reason="computes 620 MB of logits")
def test_host_memory_does_not_grow_with_the_response():
    """Whole logits would take 620 MB. Chunks of this size come from the heap, which fragments if
    each one leaves something behind."""

    def peak():
        return 1024 * int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0])

    head, every = Head(torch.randn(151936, 16), 151936, 16 << 20), torch.arange(1024)
    states = torch.randn(1024, 16, requires_grad=True)
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    before = peak()
    head.targets(states, every, every, Sampler()).logprobs.sum().backward()
    assert peak() - before < 100e6
