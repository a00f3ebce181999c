# SPDX-License-Identifier: Apache-2.0
"""--torch-compile has no graph break, makes few graphs, and gives the values of eager mode."""

from types import SimpleNamespace

import pytest
import torch
from shared.diffusion.diffusion_fixtures import (
    diffusion_options,
    picture,
    write_clips,
    write_pictures,
)
from shared.diffusion.trainers import trainer_of
from shared.models.model_fixtures import load, make_bin, make_family, make_options, stir

from yeto.backends.torch import _compile
from yeto.backends.torch.optimizer import Optimizer
from yeto.decoder.layout import Layout
from yeto.tasks.causal_lm._compiled_layers import compile_layers
from yeto.tasks.causal_lm.batch import pack
from yeto.tasks.causal_lm.loss import TargetLoss

DENOISERS = "sdxl sd3 flux flux2 qwen-image z-image wan21 ltx cogvideox hunyuan-video".split()


@pytest.fixture(autouse=True)
def graphs():
    """Counts the graphs. The compiler refuses to break one."""
    torch._dynamo.reset()
    counters = torch._dynamo.utils.counters
    counters.clear()
    return lambda: counters["stats"]["unique_graphs"]


@pytest.fixture
def backend(monkeypatch):
    """Replaces Inductor. With "eager", graphs are captured, but no code is generated."""
    real = torch.compile

    def use(chosen):
        def compile_with(function, options, **settings):
            return real(function, backend=chosen, **settings)

        if chosen != "inductor":
            monkeypatch.setattr(torch, "compile", compile_with)

    return use


def expect_equal_gradients(compiled, eager, batches):
    for batch in batches:
        found = []
        for optimizer in (compiled, eager):
            torch.manual_seed(0)
            optimizer.accumulate([batch])
            found.append(torch.cat([one.flatten() for one in optimizer.gradients()]))
        assert (found[0] - found[1]).norm() < 1e-4 * found[1].norm()


def expect_no_fallback(capfd):
    log = "".join(capfd.readouterr())
    assert "compiled " in log and "not used" not in log and "not compiled" not in log, log


@pytest.mark.slow(reason="captures the graphs of a denoiser")
@pytest.mark.parametrize(
    ("name", "compiler"), [("sdxl", "inductor"), *((name, "eager") for name in DENOISERS[1:])]
)
def test_denoisers(name, compiler, pipelines, tmp_path, backend, graphs, capfd):
    backend(compiler)
    flags = ["--resolution=128", "--gradient-checkpointing=on", f"--cache-dir={tmp_path}/cache"]
    data = tmp_path / "data"
    if name in DENOISERS[-4:]:
        write_clips(data, 1, (128, 128))
        flags += ["--num-frames=9", "--fps=8"]
    else:
        write_pictures(data, 1, (128, 128))
    for number, size in enumerate([(192, 64), (64, 256), (160, 96)]):
        picture(number, size).save(data / f"other{number}.png")
        (data / f"other{number}.txt").write_text("a picture " * (number + 1))
    trainers = [
        trainer_of(diffusion_options(pipelines(name), data, *flags, *more, out=tmp_path / "out"))
        for more in (["--torch-compile"], [])
    ]
    for trainer in trainers:
        stir(trainer.parameters())
    task = trainers[0]._task
    samples = [task.data._sample(row, 0, 0) for row in range(4)]
    assert len({sample.tokens for sample in samples}) > 1
    compiled, eager = (trainer._optimizer for trainer in trainers)
    expect_equal_gradients(compiled, eager, [task.collate([sample]) for sample in samples])
    expect_no_fallback(capfd)
    assert 0 < graphs() <= 6
    assert not any(group.has_wasted_outputs for group in eager._lora._groups)


@pytest.mark.slow(reason="captures the graphs of a decoder")
@pytest.mark.parametrize(
    ("family", "flag", "compiler"),
    [
        ("qwen3", "--gradient-checkpointing=on", "inductor"),
        ("mistral", "--tuning=full", "eager"),
        ("llama", "--dora", "eager"),
        ("gemma3_text", "--lora-dropout=0.1", "eager"),
    ],
)
def test_decoders(family, flag, compiler, tmp_path, backend, graphs, capfd):
    backend(compiler)
    folder = make_family(tmp_path / "m", family)
    models = [load(folder, flag) for _ in range(2)]
    assert compile_layers(models[0], has_images=False)
    for model in models:
        stir(model)
    optimizers = [Optimizer(m, TargetLoss(m.model), make_options(folder, flag)) for m in models]
    batches = [pack([make_bin((9 + rows,) * rows, rows)]) for rows in range(1, 9)]
    expect_equal_gradients(*optimizers, batches)
    expect_no_fallback(capfd)
    assert 0 < graphs() <= 3


def test_all_packings_share_one_graph_of_the_gpus_attention(graphs):
    from yeto.tasks.causal_lm.attention import RowMask, attend

    compiled = torch.compile(attend, backend="aot_eager", fullgraph=True, dynamic=True)
    layer = SimpleNamespace(compiles_flash_attention=True)
    for ends in [(0, 9, 20), (0, 31), (0, 5, 6, 50, 77)]:
        x = torch.empty(1, 4, ends[-1], 8, dtype=torch.bfloat16, device="meta", requires_grad=True)
        rows = RowMask(Layout.of(ends, x.device), None)
        assert compiled(layer, x, x + 1, x + 2, rows)[0].shape == (1, ends[-1], 4, 8)
    assert graphs() == 1


def test_the_block_is_one_graph_also_with_shared_prefixes(tmp_path, backend, graphs, capfd):
    backend("eager")
    folder = make_family(tmp_path / "m", "qwen3")
    models, optimizers, batches = [load(folder) for _ in range(2)], [], []
    assert compile_layers(models[0], has_images=False)
    for model in models:
        stir(model)
        assert (loss := TargetLoss(model.model)).share_prefixes()
        optimizers.append(Optimizer(model, loss, make_options(folder)))
    for length in (20, 31):
        rows = make_bin((length, 15, 9))
        rows.ids[length : length + 7] = rows.ids[:7]
        batches.append(pack([rows]))
    graphs_before = graphs()
    expect_equal_gradients(*optimizers, batches)
    expect_no_fallback(capfd)
    assert 0 < graphs() - graphs_before <= 2  # The first layer's input has no gradient.


def test_attention_with_a_dense_mask_has_no_graph_break():
    from yeto.tasks.causal_lm.attention import attend

    x, mask = torch.randn(1, 2, 5, 8), torch.ones(1, 1, 5, 5, dtype=torch.bool).tril()
    compiled = torch.compile(attend, backend="eager", fullgraph=True)
    assert torch.equal(compiled(None, x, x, x, mask)[0], attend(None, x, x, x, mask)[0])


def test_a_model_with_experts_trains_as_without_the_flag(tmp_path, capfd):
    assert not compile_layers(load(make_family(tmp_path / "m", "qwen3_moe")), has_images=False)
    assert "torch.compile is skipped: the model has experts" in "".join(capfd.readouterr())


class Block(torch.nn.Linear):
    def forward(self, x):
        return (x @ self.weight).tanh()


def wrong_compiler(graph, _inputs):
    return lambda *inputs: [1.1 * one for one in graph(*inputs)]


def missing_compiler(_graph, _inputs):
    raise OSError("there is no C compiler")


@pytest.mark.parametrize(
    ("compiler", "warning"),
    [
        (wrong_compiler, "Block differs from the reference by 0.1"),
        (missing_compiler, "there is no C compiler"),
        ("eager", "new shapes of Block are not compiled"),
    ],
)
def test_eager_mode_takes_over(compiler, warning, backend, graphs, monkeypatch, capfd):
    backend(compiler)
    monkeypatch.setattr(_compile, "GRAPHS_MAX", 2)
    block = Block(4, 4)
    _compile.compile_blocks([block], torch.float32)
    for dimensions in range(1, 5):
        x = torch.ones([4] * dimensions)
        assert torch.equal(block(x), Block.forward(block, x))
    assert "".join(capfd.readouterr()).count(warning) == 1
    assert graphs() <= 2
