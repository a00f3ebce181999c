# SPDX-License-Identifier: Apache-2.0
"""Chunked log-probs against PyTorch's log_softmax on whole logits."""

from pathlib import Path

import pytest
import torch

from yeto.tasks.causal_lm.logprobs import Head, Sampler

VOCABULARY, WIDTH = 50, 8


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("softcap", [None, 1.5])
@pytest.mark.parametrize("bias", [False, True], ids=["matrix", "module"])
@pytest.mark.parametrize(("size", "targets"), [(1, 30), (4, 30), (100, 30), (4, 0)])
def test_values_and_gradients_are_those_of_whole_logits(size, targets, bias, softcap, dtype):
    torch.manual_seed(0)
    layer = torch.nn.Linear(WIDTH, VOCABULARY, bias, dtype=dtype)
    states = torch.randn(2, 9, WIDTH, dtype=dtype, requires_grad=True)
    positions, labels = torch.randint(18, (targets,)), torch.randint(3, (targets,)) * 20
    head = Head(layer if bias else layer.weight, VOCABULARY, 4 * VOCABULARY * size, 2.0, softcap)
    found = head.targets(states, positions, labels, Sampler(0.7)).logprobs

    logits = 2.0 * layer(states).flatten(0, 1).float()
    if softcap:
        logits = softcap * torch.tanh(logits / softcap)
    expected = (logits / 0.7).log_softmax(1)[positions, labels]
    weights, inputs = torch.randn(targets), [states, *layer.parameters()]
    ours, theirs = ([one, *torch.autograd.grad(one, inputs, weights)] for one in (found, expected))
    for one, other in zip(ours, theirs, strict=True):
        assert (one - other).norm() <= (1e-5 if dtype == torch.float32 else 1e-2) * other.norm()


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
