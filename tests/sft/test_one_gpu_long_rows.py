# SPDX-License-Identifier: Apache-2.0
"""A tiled MLP and offloaded layer inputs never change an update. --memory-limit forces them."""

import json
import random
from contextlib import closing
from copy import copy

import pytest
import torch
from shared.combinations import VARIANT, slow_except
from shared.models.model_fixtures import make_family
from shared.rl.rl_trainer_fixtures import SGD, distance, make_round, native, open_plain
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

from yeto._core import mem
from yeto.backends.torch import _activation_offload, _cpu_recomputation, _sizing
from yeto.backends.torch._activation_offload import ActivationOffload
from yeto.backends.torch._tiled_mlp import TiledMlp
from yeto.backends.torch.trainer import TorchTrainer
from yeto.decoder import linear_attention
from yeto.errors import YetoError
from yeto.learner.options import parse
from yeto.learner.ranks import Ranks
from yeto.self_test.inputs import MODELS, write_models

LAYERS, WIDTH, WORDS = 6, 64, 300
SIZES = dict(num_hidden_layers=LAYERS, hidden_size=WIDTH, head_dim=16, intermediate_size=512)
FAMILIES = {
    "llama": {},
    "qwen3_moe": MODELS["qwen3_moe"] | {"moe_intermediate_size": 256},
    "gpt_oss": MODELS["gpt_oss"],
    "gemma3_text": {},
    "qwen3_5_text": MODELS["qwen3_5_text"]
    | {"layer_types": ["linear_attention", "full_attention"] * (LAYERS // 2)}
    | {"linear_num_key_heads": 3, "linear_num_value_heads": 6}
    | {"linear_key_head_dim": 16, "linear_value_head_dim": 16},
}


def write_long_rows(path, mode):
    dice = random.Random(0)

    def text():
        return "".join(f" w{dice.randrange(254)}" for _ in range(WORDS // 2))

    answers = {
        "sft": lambda _: {"completion": text()},
        "dpo": lambda _: {"chosen": text(), "rejected": text()},
        "kto": lambda number: {"completion": text(), "label": number % 2 == 0},
    }[mode]
    path.write_text("".join(json.dumps({"prompt": text(), **answers(n)}) + "\n" for n in range(4)))
    return path


@pytest.fixture(scope="module")
def make_trainer(tmp_path_factory):
    folder = tmp_path_factory.mktemp("long")

    def make(flags="", family="llama", mode="sft"):
        if not (folder / family).exists():
            write_models(folder, {family: FAMILIES[family] | SIZES})
        rows = write_long_rows(folder / f"{mode}.jsonl", mode)
        line = [f"--model={folder / family}", f"--data={rows}", f"--out-dir={folder / 'out'}"]
        line += [f"--training-mode={mode}", "--optimizer=sgd", "--batch-examples=2"]
        trainer = TorchTrainer(parse([*line, *flags.split()]), Ranks())
        trainer.prepare(lambda _: None)
        if trainer.has_reference:
            trainer.set_reference(None)
        return trainer

    return make


def updates(trainer):
    """Of all trained values in two steps. In the first, LoRA's A has no gradient."""
    tensors = trainer.parameters().tensors
    before = torch.cat([one.detach().flatten() for one in tensors])
    with closing(trainer.data.feed((0, 1), None)) as feed:
        for _ in range(2):
            assert trainer.step(feed.next(), 0.1).applied
    return torch.cat([one.detach().flatten() for one in tensors]) - before


def assert_same_updates(found, expected, tolerance=1e-4):
    assert 0 <= (found - expected).norm() / expected.norm() < tolerance


def limit_for(trainer, offloaded_layers):
    """The flag with which the longest row just fits with a tiled MLP and so much offloading."""
    train = copy(trainer._memory.train)
    train.checkpointing, train.kept_layers, train.has_runtime = True, 0, False
    train.pass_tokens = train.longest_example
    train.savings.tiled, train.savings.offloaded_layers = True, offloaded_layers
    total = mem.estimate(trainer._memory.shape, train, "cpu", "auto", "")["total"]
    return f"--memory-limit={int(total / mem.CARD_SHARE) + 100}"


def watch(trainer, monkeypatch):
    """The most tokens that the last MLP computes at once, and the copies back from the host."""
    seen = {"tokens": 0, "copies": 0}
    start_copy = _activation_offload.HostMemory.start_copy

    def counted(host, tensor, blocks, to_host):
        seen["copies"] += not to_host
        return start_copy(host, tensor, blocks, to_host)

    def note(_module, inputs):
        seen["tokens"] = max(seen["tokens"], inputs[0][..., 0].numel())

    monkeypatch.setattr(_activation_offload.HostMemory, "start_copy", counted)
    mlp = trainer.parameters().decoder_layers[-1].mlp
    getattr(mlp, "down_proj", next(mlp.children())).register_forward_pre_hook(note)
    return seen


JOBS = [
    ("llama", "sft", ""),
    ("llama", "dpo", ""),
    ("llama", "kto", ""),
    ("llama", "sft", "--tuning=full"),
    ("llama", "sft", "--base-quantization=nf4"),
    ("llama", "sft", "--dora"),
    ("qwen3_moe", "sft", "--lora-expert-r=4"),
    ("qwen3_moe", "sft", "--tuning=full"),
    ("gpt_oss", "sft", ""),
    ("gemma3_text", "sft", ""),
    ("qwen3_5_text", "sft", ""),
]


@pytest.mark.parametrize("job", slow_except(JOBS, JOBS[0]), ids=" ".join)
def test_a_memory_limit_tiles_and_then_offloads_and_the_weights_stay(
    job, make_trainer, monkeypatch
):
    family, mode, flags = job
    unlimited = make_trainer(flags, family, mode)
    limits = {layers: limit_for(unlimited, layers) for layers in (0, 3)}
    expected = updates(unlimited)
    for layers, limit in limits.items():
        trainer = make_trainer(f"{flags} {limit}", family, mode)
        assert trainer._memory.train.savings.offloaded_layers == layers
        seen = watch(trainer, monkeypatch)
        assert_same_updates(updates(trainer), expected)
        assert (seen["copies"] > 0) == (layers > 0)
        assert 0 < seen["tokens"] <= WIDTH or mode != "sft"  # A short reference pass is not tiled.


def test_the_native_rl_trainer_tiles_and_offloads_under_a_limit(tmp_path, monkeypatch):
    base = make_family(tmp_path, "llama", num_hidden_layers=LAYERS)
    monkeypatch.setattr(mem, "tile_tokens", lambda _: 4)  # The samples are short.
    unlimited, limited = (native(base, *SGD, *flags) for flags in ([], ["--memory-limit=100kB"]))
    start, seen = unlimited.weights(), watch(limited.trainer, monkeypatch)
    for one in (unlimited, limited):
        one.updater.run(make_round(open_plain(base)), 0, 0.05)
    assert distance(limited.weights(), unlimited.weights(), start) < 1e-4
    assert seen["copies"] > 0 and 0 < seen["tokens"] <= 4


@VARIANT
def test_fused_lora_in_bf16_adds_up_the_gradients_of_all_tiles(make_trainer):
    expected = updates(make_trainer("--dtype=bf16"))
    assert_same_updates(updates(make_trainer("--dtype=bf16 --tiled-mlp=on")), expected, 0.05)


def test_running_out_of_memory_escalates_to_tiling_and_then_offloading(make_trainer):
    expected, trainer = updates(make_trainer()), make_trainer()

    def fail_without_savings(*_):
        if trainer._memory.train.savings.offloaded_layers < 3:
            raise torch.OutOfMemoryError("made up")

    trainer.parameters().decoder_layers[3].register_forward_pre_hook(fail_without_savings)
    assert_same_updates(updates(trainer), expected)
    savings = trainer._memory.train.savings
    assert savings.tiled and savings.offloaded_layers == 4


def test_a_host_without_the_memory_is_refused_before_training(make_trainer, monkeypatch):
    monkeypatch.setattr(_activation_offload, "host_bytes", lambda: 100_000)
    with pytest.raises(YetoError, match="offloading needs .* of host memory"):
        make_trainer("--memory-limit=1MB")
    trainer = make_trainer("--memory-limit=1MB --activation-offload=off --tiled-mlp=off")
    assert trainer._sizing.describe().endswith("(gradient checkpointing)")


@pytest.mark.parametrize("family", slow_except(["llama", "qwen3_5_text"], "llama"))
def test_a_cpu_does_not_recompute_the_attention_of_long_rows(family, make_trainer, monkeypatch):
    def train():
        trainer = make_trainer("--gradient-checkpointing=on", family)
        with Kernels() as kernels:
            return updates(trainer), kernels.calls

    class Kernels(TorchDispatchMode):
        calls = 0

        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            self.calls += func is _cpu_recomputation._ATTENTION
            return func(*args, **(kwargs or {}))

    expected, calls = train()
    monkeypatch.setattr(_sizing, "LONG_ROW_TOKENS", WORDS // 2)
    monkeypatch.setattr(_cpu_recomputation, "_Heap", lambda: None)  # It would change this process.
    found, fewer_calls = train()
    assert torch.equal(found, expected) and 0 < fewer_calls == calls / 2


@pytest.mark.slow(reason="trains a second family")
def test_the_delta_rule_of_a_long_row_takes_a_few_heads_at_a_time(make_trainer, monkeypatch):
    expected = updates(make_trainer(family="qwen3_5_text"))
    monkeypatch.setattr(linear_attention, "GROUP_VALUES", 1000)
    assert_same_updates(updates(make_trainer(family="qwen3_5_text")), expected)


class DropoutMLP(torch.nn.Linear):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return torch.nn.functional.dropout(super().forward(x), 0.5)


def tiled_layer(on=True):
    layer = torch.nn.Sequential(DropoutMLP(8, 8, bias=False))
    TiledMlp([layer], tile_tokens=10, scoring_tokens=50).switch(on)
    return layer


def test_a_recomputed_layer_computes_each_tile_twice_with_the_same_dropout():
    layer, x = tiled_layer(), torch.randn(1, 40, 8, requires_grad=True)
    out = checkpoint(layer, x, use_reentrant=False)
    out.sum().backward()
    kept = 2.0 * (out != 0)
    torch.testing.assert_close(x.grad, kept @ layer[0].weight)
    torch.testing.assert_close(layer[0].weight.grad, kept[0].t() @ x[0])
    assert layer[0].calls == 2 * 4 + 1  # The first tile tells the type of the output.


def test_a_long_pass_without_gradients_is_tiled_even_if_training_is_not():
    for tokens, has_gradients, calls in ((60, False, 6), (60, True, 1), (40, False, 1)):
        layer = tiled_layer(on=False)
        with torch.set_grad_enabled(has_gradients):
            layer(torch.randn(1, tokens, 8))
        assert layer[0].calls == calls


def test_inputs_span_blocks_of_host_memory_that_later_passes_use_again(monkeypatch):
    monkeypatch.setattr(_activation_offload, "_BLOCK_BYTES", 64)
    layers = [torch.nn.Linear(5, 5) for _ in range(3)]
    for layer in layers:
        layer._gradient_checkpointing_func = checkpoint
    offload = ActivationOffload(layers, torch.device("cpu"))
    inputs, gradients = torch.randn(7, 5), []
    for offload.count in (0, 2, 2):
        x = inputs
        for layer in layers:
            x = layer._gradient_checkpointing_func(layer, x, use_reentrant=False)
        gradients.append(torch.autograd.grad(x.square().sum(), [one.weight for one in layers]))
    torch.testing.assert_close(gradients[1:], [gradients[0]] * 2, rtol=0, atol=0)
    assert len(offload._host.unused) == 2 * 3  # 140 bytes for each of two layers.
