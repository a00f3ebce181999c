# SPDX-License-Identifier: Apache-2.0
"""The memory of an optimizer step, counted on the meta device at the shapes of Llama 3.2 3B."""

import importlib
import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from shared.combinations import variant
from shared.models.model_fixtures import make_options
from shared.training.meta_counter import Counted
from transformers import AutoConfig, AutoModelForCausalLM

from yeto.backends.torch import model as model_module
from yeto.backends.torch import optimizer as optimizer_module
from yeto.backends.torch.autoscale import MicroBatches
from yeto.backends.torch.memory import MOMENT_BYTES
from yeto.backends.torch.model import TrainableModel
from yeto.backends.torch.optimizer import Optimizer
from yeto.errors import YetoError
from yeto.learner.batches import Step, Work
from yeto.learner.parameters import Parameters, Slice
from yeto.learner.ranks import Ranks

SCRATCH = 34 << 20  # one piece of the gradient in float64, and some scalars
LLAMA_3B = dict(
    vocab_size=128256, hidden_size=3072, intermediate_size=8192, num_hidden_layers=28,
    num_attention_heads=24, num_key_value_heads=8, tie_word_embeddings=True,
)  # fmt: skip


def trainable(model: torch.nn.Module) -> TrainableModel:
    names, tensors = map(list, zip(*model.named_parameters(), strict=True))
    device = tensors[0].device
    return TrainableModel(model, names, tensors, [], [], device, torch.float32, None, False)


class WithCasts(Counted):
    """Also counts the copy that PyTorch's kernels make of a tensor for a norm in another type."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if "norm" in func.__name__ and (dtype := (kwargs or {}).get("dtype")):
            tensors = args[0] if isinstance(args[0], list) else [args[0]]
            largest = max(tensor.numel() for tensor in tensors)
            self.peak = max(self.peak, self.live + largest * dtype.itemsize)
        return super().__torch_dispatch__(func, types, args, kwargs)


class NoLoss:
    def scale_gradients(self, factor):
        pass


@pytest.fixture(scope="module")
def llama_3b():
    with torch.device("meta"):
        return trainable(
            AutoModelForCausalLM.from_config(AutoConfig.for_model("llama", **LLAMA_3B))
        )


@pytest.fixture
def meta_updates(monkeypatch):
    """Meta tensors have no values, and PyTorch does not list their device for fused updates."""
    monkeypatch.setattr(torch.Tensor, "tolist", lambda tensor: [1.0] * len(tensor))
    optimizers = importlib.import_module("torch.optim.optimizer")
    monkeypatch.setattr(optimizers, "_get_fused_kernels_supported_devices", lambda: ["meta"])
    monkeypatch.setattr(torch, "_fused_sgd_", lambda *_, **__: None)  # it has no meta kernel


@pytest.mark.parametrize(
    ("name", "sliced"), [("adamw", False), variant("adamw", True), variant("sgd", True)]
)
def test_an_update_needs_only_gradients_moments_and_what_the_trial_reserves(
    llama_3b, meta_updates, tmp_path, name, sliced
):
    values = llama_3b.trainable
    assert 3.2e9 < values < 3.3e9
    adapted = llama_3b
    if sliced:
        slices = [Slice(tuple(tensor.shape), 0, len(tensor)) for tensor in adapted.tensors]
        parameters = [torch.nn.Parameter(tensor) for tensor in adapted.tensors]
        adapted = replace(adapted, slices=slices, parameters=parameters)
    options = make_options(tmp_path, "--tuning", "full", "--optimizer", name)
    with WithCasts() as counted:
        optimizer = Optimizer(adapted, NoLoss(), options)
        for _ in range(2):  # the moments exist from the second step on
            optimizer.accumulate([])
            assert optimizer.apply(Work(1, 1, 1.0), 1e-5).applied
    planned = (4 + MOMENT_BYTES[name]) * values
    assert planned <= counted.peak <= planned + SCRATCH
    assert counted.operations < 8000
    assert not optimizer.missing_moments()
    fresh = Optimizer(adapted, NoLoss(), options)
    reserved = sum(tensor.nbytes for tensor in (*fresh.missing_moments(), fresh.scratch()))
    assert 4 * values + reserved == pytest.approx(counted.peak, abs=1 << 20)


def test_the_norm_in_pieces_is_the_float64_norm(monkeypatch):
    monkeypatch.setattr(optimizer_module, "_NORM_PIECE", 7)
    generator = torch.Generator().manual_seed(0)
    tensors = [1e25 * torch.randn(shape, generator=generator) for shape in ((5, 9), (0, 4), (3,))]
    expected = math.fsum(value**2 for tensor in tensors for value in tensor.flatten().tolist())
    assert float(optimizer_module.sum_of_squares(tensors)) == pytest.approx(expected, rel=1e-14)


def test_out_of_memory_in_the_update_is_an_error_with_a_hint(tmp_path, monkeypatch):
    optimizer = Optimizer(trainable(torch.nn.Linear(2, 2)), NoLoss(), make_options(tmp_path))

    def full(*_):
        raise torch.OutOfMemoryError("Tried to allocate 2 GiB\nmore")

    monkeypatch.setattr(optimizer, "apply", full)
    with pytest.raises(YetoError, match="out of memory in the optimizer step") as caught:
        MicroBatches(1, list).step(optimizer, Step([]), Ranks(), 0.1)
    assert "2 GiB" in caught.value.text() and "--shard fsdp" in caught.value.text()


def test_a_broadcast_between_ranks_does_not_copy_the_model(llama_3b):
    with Counted() as counted:
        llama_3b.broadcast(range(len(llama_3b.tensors)), Ranks())
    assert counted.allocated == 4 * llama_3b.trainable and counted.peak <= SCRATCH


def test_a_broadcast_in_buckets_reaches_every_value(monkeypatch):
    class Receiver(Ranks):
        rank, received = 1, 0

        def copy_(self, values):
            assert len(values) <= 5
            values.copy_(torch.arange(self.received, self.received + len(values)))
            self.received += len(values)

    monkeypatch.setattr(model_module, "_BUCKET", 5)
    adapted = trainable(torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Linear(1, 1)))
    adapted.broadcast(range(4), Receiver())
    assert torch.cat([tensor.flatten() for tensor in adapted.tensors]).tolist() == list(range(17))


def test_evaluation_swaps_values_without_a_copy_of_the_model():
    adapted = trainable(torch.nn.Sequential(*(torch.nn.Linear(8, 8, bias=False) for _ in range(8))))
    own = np.stack([tensor.detach().numpy() for tensor in adapted.tensors])
    arrays = Parameters(dict(zip(adapted.names, own.copy(), strict=True)))
    for parameters in (adapted, arrays):
        public = list(own + 1)
        with Counted() as counted:
            parameters.swap(public)
        assert counted.peak <= 3 * own[0].nbytes
        assert np.array_equal(public, own)
        assert np.array_equal(parameters.host_views()[0], own + 1)
