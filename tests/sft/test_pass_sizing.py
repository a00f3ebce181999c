# SPDX-License-Identifier: Apache-2.0
"""Pass sizes and recomputed layers never change an update. The CPU poses as a GPU here."""

from contextlib import closing
from types import SimpleNamespace

import pytest
import torch

from yeto.backends.torch._context_parallel import SplitSequence
from yeto.backends.torch.autoscale import MicroBatches
from yeto.backends.torch.cpu import Cpu
from yeto.backends.torch.trainer import TorchTrainer
from yeto.errors import YetoError
from yeto.learner.options import parse
from yeto.learner.ranks import Ranks

FLAGS = "--batch-examples=12", "--optimizer=sgd", "--seq-len=128", "--packing=on"


@pytest.fixture
def make_trainer(llama_folder, rows_file, tmp_path, monkeypatch):
    def make(*flags, gpu="NVIDIA H100 80GB HBM3"):
        properties = gpu and SimpleNamespace(name=gpu, total_memory=80e9)
        monkeypatch.setattr(Cpu, "properties", lambda *_: properties)
        inputs = f"--model={llama_folder}", f"--data={rows_file}", f"--out-dir={tmp_path}"
        options = parse([*inputs, *FLAGS, *flags])
        trainer = TorchTrainer(options, Ranks())
        trainer.prepare(lambda _: None)
        return trainer

    return make


def train(trainer, fits=lambda tokens, layers: True):
    """The weights after a step, and (tokens, recomputed layers) of each pass that fitted."""
    passes, layers = [], trainer.parameters().decoder_layers

    def note(_module, inputs):
        seen = inputs[0].numel(), sum(layer.gradient_checkpointing for layer in layers)
        if not fits(*seen):
            passes.clear()
            raise torch.OutOfMemoryError("made up")
        passes.append(seen)

    embedding = trainer.parameters().base.get_input_embeddings()
    with (
        embedding.register_forward_pre_hook(note),
        closing(trainer.data.feed((0, 1), None)) as feed,
    ):
        assert trainer.step(feed.next(), 0.1).applied
    return [tensor.detach() for tensor in trainer.parameters().tensors], passes


def test_a_step_that_fits_is_one_pass_and_errors_only_shrink_it(make_trainer):
    expected, _ = train(make_trainer(gpu=None))
    weights, ((tokens, layers),) = train(make_trainer())
    torch.testing.assert_close(weights, expected)
    assert layers == 0

    weights, passes = train(make_trainer(), lambda size, _: size < 0.7 * tokens)
    torch.testing.assert_close(weights, expected)
    assert [layers for _, layers in passes] == [0, 0]

    weights, passes = train(make_trainer(), lambda _, layers: layers > 0)
    torch.testing.assert_close(weights, expected)
    assert {layers for _, layers in passes} == {1}


def test_a_pass_that_recomputes_some_layers_gets_more_before_it_shrinks(make_trainer):
    trainer = make_trainer("--micro-batch-size=2")
    trainer._sizing._fewest_recomputed = lambda _tokens: 1
    train(trainer, lambda _, layers: layers > 1)
    assert trainer._passes.size == 2


def test_on_and_off_keep_their_meaning(make_trainer):
    trainer = make_trainer("--gradient-checkpointing=on")
    assert {layers for _, layers in train(trainer)[1]} == {len(trainer.parameters().decoder_layers)}
    with pytest.raises(YetoError, match="out of memory with micro-batch size 1"):
        train(make_trainer("--gradient-checkpointing=off"), lambda _, layers: layers > 0)


def test_a_resumed_run_keeps_smaller_passes_only_on_the_same_gpus(make_trainer):
    first, same, other = make_trainer(), make_trainer(), make_trainer(gpu="NVIDIA B200")
    planned = first._sizing.pass_tokens
    for saved, expected in ((2 * planned, planned), (50, 50)):
        first._sizing.pass_tokens = saved
        for trainer in (same, other):
            trainer.restore_step_settings(first.step_settings())
        assert (same._sizing.pass_tokens, other._sizing.pass_tokens) == (expected, planned)


def test_a_memory_limit_gives_a_cpu_an_estimate(make_trainer):
    unlimited = make_trainer(gpu=None)
    assert not unlimited._sizing.has_estimate
    weights, passes = train(make_trainer("--memory-limit=1MB", gpu=None))
    torch.testing.assert_close(weights, train(unlimited)[0])
    assert len(passes) > 1 and max(layers for _, layers in passes) > 0


def test_a_split_pass_counts_towards_the_passes_that_ranks_must_share():
    group, row = SimpleNamespace(size=2), SimpleNamespace(tokens=8)
    split, filler = SplitSequence(row, group, 0), SimpleNamespace(without_targets=lambda: "empty")
    passes = MicroBatches(1, lambda rows: filler, together=True)
    assert list(passes.batches([row, split], most=[row, split])) == [filler, filler]
    assert list(passes.batches([split], most=[row, split])) == ["empty", filler]
