# SPDX-License-Identifier: Apache-2.0
"""--fast-paths off, what a crash says about its cause, and the ways of saying "out of memory"."""

import gc
import weakref
from contextlib import closing

import pytest
import torch
from shared.models.chat_fixtures import make_model, talk, write_rows
from shared.training.loading import make_options, random_adapter

from yeto.backends.torch import _lora_groups, lora
from yeto.backends.torch.autoscale import MicroBatches
from yeto.backends.torch.trainer import TorchTrainer
from yeto.decoder import block, shared_prefixes
from yeto.errors import YetoError
from yeto.learner import fast_paths
from yeto.learner.checks.backend import load_backend
from yeto.learner.process.crash import is_out_of_memory, suspect_of
from yeto.learner.ranks import Ranks
from yeto.tasks.causal_lm.loss import TargetLoss

OUT_OF_MEMORY = [
    "Triton Error [CUDA]: out of memory",
    "CUDA error: out of memory\nCUDA kernel errors might be asynchronously reported",
    "CUDA driver error: out of memory",
    "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
    "CUDA error: CUBLAS_STATUS_NOT_INITIALIZED when calling `cublasCreate(handle)`",
    "cuDNN error: CUDNN_STATUS_ALLOC_FAILED",
    "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED",
]
ILLEGAL_ACCESS = "CUDA error: an illegal memory access was encountered"


@pytest.fixture(autouse=True)
def _restored_selection(monkeypatch):
    monkeypatch.setattr(fast_paths, "_off", frozenset())


@pytest.fixture(scope="module")
def options_of(tmp_path_factory):
    folder = tmp_path_factory.mktemp("fast-paths")
    rows = [talk(f"All rows begin with these words. Question {i}?", f"{i}!") for i in range(8)]
    model, data = make_model(folder / "model"), write_rows(folder / "rows.jsonl", rows)
    fixed = "--seq-len=256", "--optimizer=sgd", "--epochs=1", "--batch-examples=4"
    return lambda *flags: make_options(model, data, *fixed, *flags)


def update_of_a_step(options, before_step=lambda: None):
    trainer = TorchTrainer(options, Ranks())
    trainer.prepare(lambda _: None)
    random_adapter(trainer.parameters())
    first = torch.cat([one.detach().flatten() for one in trainer.parameters().tensors])
    before_step()
    with closing(trainer.data.feed((0, 1), None)) as feed:
        assert trainer.step(feed.next(), 1.0).applied
    return torch.cat([one.detach().flatten() for one in trainer.parameters().tensors]) - first


def raising(error):
    def fail(*_, **__):
        raise error

    return fail


def error_of(call):
    with pytest.raises(Exception) as caught:  # noqa: B017
        call()
    return caught.value


@pytest.mark.parametrize(
    ("name", "places"),
    [
        ("lora", [(_lora_groups, "project"), (lora, "project")]),
        ("shared-prefixes", [(shared_prefixes._Spread, "apply")]),
        ("decoder-block", [(block, "_mlp")]),
    ],
)
def test_a_failing_path_is_named_and_the_same_is_trained_without_it(
    options_of, monkeypatch, name, places
):
    def inject():
        for owner, attribute in places:
            monkeypatch.setattr(owner, attribute, raising(RuntimeError("a bug")))

    expected = update_of_a_step(options_of())
    assert suspect_of(error_of(lambda: update_of_a_step(options_of(), inject))) == name
    plain = update_of_a_step(options_of("--fast-paths=off"))
    monkeypatch.setenv(fast_paths.FAILED_VARIABLE, name)
    without_it = update_of_a_step(options_of())
    assert fast_paths.names_off() == [name] and expected.norm() > 1e-3
    for found in (plain, without_it):
        torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-6)


@pytest.mark.parametrize(
    ("error", "suspect"),
    [
        (RuntimeError(ILLEGAL_ACCESS), "all"),
        (RuntimeError("Triton Error [CUDA]: misaligned address"), "all"),
        (RuntimeError("out of resource: shared memory, Required: 131072"), "lora"),
        (RuntimeError(OUT_OF_MEMORY[0]), ""),
        (YetoError("E_IO", "the disk is full"), ""),
    ],
)
def test_a_traceback_does_not_always_show_the_cause(monkeypatch, error, suspect):
    monkeypatch.setattr(_lora_groups.LoraGroup, "projections", raising(error))
    group = _lora_groups.LoraGroup([None])
    assert suspect_of(error_of(lambda: group.output(None, torch.ones(1), None))) == suspect


def test_an_error_outside_the_fast_paths_may_come_from_any_unless_it_is_the_systems():
    assert suspect_of(error_of(raising(ValueError("a bug")))) == "all"
    assert suspect_of(error_of(raising(ConnectionResetError()))) == ""


@pytest.mark.parametrize("message", OUT_OF_MEMORY)
def test_each_librarys_lack_of_memory_is_retried_without_gradients(message):
    def call(batch):
        if len(batch) > 1:
            raise RuntimeError(message)
        return batch[0]

    assert MicroBatches(2, list).infer(call, [1, 2]) == [1, 2]
    assert not is_out_of_memory(RuntimeError(ILLEGAL_ACCESS))


def test_a_training_pass_is_retried_after_its_tensors_are_freed(options_of, monkeypatch):
    honest, failed = TargetLoss.__call__, []

    def once_too_large(self, batch):
        loss = honest(self, batch)
        if not failed:
            failed.append(weakref.ref(loss))
            raise RuntimeError(OUT_OF_MEMORY[0])
        assert failed[0]() is None
        return loss

    def inject():
        monkeypatch.setattr(TargetLoss, "__call__", once_too_large)

    options = options_of("--packing=off", "--micro-batch-size=2")
    expected = update_of_a_step(options)
    gc.disable()
    try:
        found = update_of_a_step(options, inject)
    finally:
        gc.enable()
    assert failed
    torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-6)


@pytest.mark.parametrize("flag", ["--torch-compile", "--island-backend=mlx"])
def test_what_cannot_do_without_fast_paths_is_refused(options_of, flag):
    with pytest.raises(YetoError, match="--fast-paths off"):
        load_backend(options_of("--fast-paths=off", flag))
