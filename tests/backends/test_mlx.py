# SPDX-License-Identifier: Apache-2.0
"""The MLX backend on the CPU, against Transformers with PEFT and against the PyTorch backend."""

import json
import shutil
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file, save_file
from shared.combinations import VARIANT, variant
from shared.models.model_fixtures import make_bin, make_family
from shared.training.scripted_island import Lab, flags, handlers, lab
from shared.training.snapshots import last_digests, losses

from yeto.backends.mlx.trainer import MlxTrainer
from yeto.errors import YetoError
from yeto.learner.batches import Step
from yeto.learner.cli import main
from yeto.learner.options import parse
from yeto.learner.process.signals import PREEMPTED, Preempted
from yeto.learner.ranks import Ranks
from yeto.learner.training.loop import TrainingLoop
from yeto.self_test.reference import Reference

assert handlers and lab  # fixtures


MLX = ("--island-backend", "mlx")
WEIGHTS = "adapter/adapter_model.safetensors"


@pytest.fixture(scope="module", autouse=True)
def mx():
    with patch("resource.setrlimit"):  # Importing mlx-lm would lower the limit for later tests.
        import mlx_lm  # noqa: F401
    import mlx.core

    return mlx.core


def rope(kind, **more):
    return {"rope_parameters": {"rope_type": kind, "rope_theta": 500.0, **more}}


SHORT = {"original_max_position_embeddings": 64}
LONGROPE = {"short_factor": [1.0, 1.5, 2.0], "long_factor": [3.0, 5.0, 7.0]}
SLIDING = {"use_sliding_window": True, "sliding_window": 7, "max_window_layers": 1}
# The family of model_fixtures, and changes to it. No rope_theta is mlx-lm's default.
MODELS = {
    "llama": ("llama", rope("default") | {"attention_bias": True, "mlp_bias": True}),
    "llama3": (
        "llama",
        rope("llama3", factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0, **SHORT)
        | {"tie_word_embeddings": True, "head_dim": 16},
    ),
    "mistral": ("mistral", rope("linear", factor=2.0)),
    "phi3": (
        "llama",
        rope("longrope", partial_rotary_factor=0.75, **LONGROPE)
        | {"model_type": "phi3", "sliding_window": 20}
        | {"original_max_position_embeddings": 192, "max_position_embeddings": 1024},
    ),
    "qwen2": ("qwen2", rope("dynamic", factor=2.0) | SLIDING),
    "qwen3": ("qwen3", rope("default") | {"head_dim": 16}),
    "qwen3_moe": (
        "qwen3_moe",
        rope("yarn", factor=4.0, **SHORT) | {"mlp_only_layers": [0], "norm_topk_prob": True},
    ),
}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    root = tmp_path_factory.mktemp("mlx-models")

    def folder_of(name):
        if not (root / name).exists():
            family, changes = MODELS[name]
            file = make_family(root / name, family, **changes) / "model.safetensors"
            weights, draw = load_file(file), np.random.default_rng(0)
            for tensor in weights.values():  # Norms and biases begin as ones and zeros.
                tensor += draw.normal(0, 0.2 * (tensor.ndim == 1), tensor.shape)
            save_file(weights, file, {"format": "pt"})
        return root / name

    return folder_of


@pytest.fixture
def start(models, rows_file):
    """A trainer whose B matrices are not zero."""

    def make(model, *more):
        folder = models(model) if isinstance(model, str) else model
        line = [f"--model={folder}", f"--data={rows_file}", "--out-dir=unused", "--device=cpu"]
        options = parse([*line, *MLX, "--lora-r=4", "--seq-len=192", *more])
        trainer = MlxTrainer(options, Ranks())
        trainer.prepare(lambda _: None)
        values = trainer.engine.adapter.values
        values += np.random.default_rng(5).normal(0, 0.05, values.shape)
        return trainer, options

    return make


def step_of(seed, shapes=((5, 30, 12), (140, 9))):
    """Packed sequences with fractional loss weights, and a row that is longer than a span."""
    sequences = []
    for index, lengths in enumerate(shapes):
        one = make_bin(lengths, 10 * seed + index, fractional=True)
        one.weights[one.position_ids == 0] = 0
        counts = {"tokens": sum(lengths), "targets": np.count_nonzero(one.weights)}
        sequences.append(
            SimpleNamespace(**vars(one), **counts, weight_sum=one.weights.sum().item())
        )
    return Step(sequences)


def gradient_of(trainer, step):
    from yeto.backends.mlx.engine import mx
    from yeto.backends.mlx.loss import Batch

    engine = trainer.engine
    vector = mx.array(engine.adapter.values)
    _, gradient = engine.loss.value_and_gradient(vector, Batch(step.bins), "test")
    return np.array(gradient) / step.work.weight


def assert_close(found, expected, share):
    np.testing.assert_allclose(found, expected, rtol=0, atol=share * np.abs(expected).max())


@pytest.mark.parametrize(
    ("model", "more"),
    [
        ("llama3", ""),
        *(variant(name, "") for name in MODELS if name != "llama3"),
        variant(
            "llama3", "--lora-targets=lm_head,v_proj --loss-chunk=20000 --gradient-checkpointing=on"
        ),
        variant(
            "llama", "--base-quantization=nf4 --gradient-checkpointing=on --micro-batch-size=1"
        ),
        ("qwen3_moe", "--base-quantization=nf4 --nf4-double=off"),
    ],
)
def test_loss_gradients_and_steps_equal_peft(start, model, more):
    trainer, options = start(model, "--clip=1e9", *more.split())
    adapter = trainer.engine.adapter
    reference = Reference(options, {n: torch.tensor(t) for n, t in adapter.tensors.items()})
    assert sorted(reference.tensors) == trainer.parameters().names
    before, gradients = adapter.values.copy(), adapter.named(gradient_of(trainer, step_of(0)))
    heldout = trainer.evaluate([step_of(0)])
    for index in range(3):
        result, (loss, norm) = (one.step(step_of(index), 1e-3) for one in (trainer, reference))
        assert result.loss == pytest.approx(loss, rel=2e-6)
        assert result.grad_norm == pytest.approx(norm, rel=2e-5)
        if index == 0:
            assert heldout == pytest.approx(loss, rel=2e-6)
            for name, tensor in reference.tensors.items():
                assert_close(gradients[name], tensor.grad.numpy(), 1e-4)
    expected = np.concatenate([reference.tensors[n].detach().flatten() for n in adapter.tensors])
    assert np.linalg.norm(adapter.values - expected) < 1e-3 * np.linalg.norm(expected - before)


@VARIANT
@pytest.mark.parametrize("more", ["", "--base-quantization=nf4"])
def test_bf16_is_close_to_float32(start, mx, more):
    exact, half = (start("qwen3", f"--dtype={one}", *more.split())[0] for one in ("fp32", "bf16"))
    expected = gradient_of(exact, step_of(0))
    error = np.linalg.norm(gradient_of(half, step_of(0)) - expected) / np.linalg.norm(expected)
    assert 1e-3 < error < 0.1
    assert half.engine.model.network.lm_head.weight.dtype == mx.bfloat16


@pytest.mark.parametrize("doubled", [False, True])
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_nf4_weights_have_the_bits_of_the_torch_backend(mx, dtype, doubled):
    from mlx import nn

    from yeto.backends.mlx.nf4 import Nf4Linear
    from yeto.backends.torch import nf4

    theirs = torch.nn.Linear(131, 257, dtype=getattr(torch, dtype))  # ends within a block
    layer = nn.Linear(131, 257)
    layer.weight = mx.array(theirs.weight.detach().float().numpy(), getattr(mx, dtype))
    found = Nf4Linear(layer, doubled).weight(mx.zeros(())).astype(mx.float32)
    assert np.array_equal(np.array(found), nf4.Nf4Linear(theirs, doubled).weight.float().numpy())


def test_packed_rows_do_not_see_each_other(start):
    trainer, _ = start("llama")
    step = step_of(0, [(20, 20)])
    step.bins[0].weights[:20] = 0
    before = gradient_of(trainer, step)
    step.bins[0].ids[:20] = 7
    assert before.any() and np.array_equal(gradient_of(trainer, step), before)


@pytest.mark.slow(reason="several trainers")
def test_dropout_is_repeated_by_checkpointing_and_off_in_evaluation(start):
    plain = start("llama")[0]
    kept, again, reseeded = (
        start("llama", "--lora-dropout=0.3", flag)[0]
        for flag in ("--gradient-checkpointing=off", "--gradient-checkpointing=on", "--seat=0")
    )
    step = step_of(0, [(20, 20)])
    assert_close(gradient_of(again, step), gradient_of(kept, step), 1e-5)
    first, second = (reseeded.step(step, 0.0).loss for _ in range(2))
    assert len({first, second, plain.step(step, 0.0).loss}) == 3
    assert reseeded.evaluate([step]) == plain.evaluate([step])


def test_dropout_keeps_the_expected_output(mx):
    from yeto.backends.mlx.adapter import LoraLinear

    layer = LoraLinear(lambda x: 0, 2.0, 0.25, mx.ones((1, 1)), mx.ones((1, 1)), seed=1)
    out = np.array(layer(mx.ones((20000, 1))))
    assert out.mean() == pytest.approx(2, rel=0.02)
    assert (out == 0).mean() == pytest.approx(0.25, abs=0.02)


def test_a_step_that_is_not_finite_changes_nothing(start):
    trainer, _ = start("llama")
    trainer.step(step_of(0, [(9,)]), 1e-3)
    trainer.engine.adapter.values[0] = np.inf
    state = trainer.state_dict()
    before = {name: value.copy() for name, value in (state.parameters | state.optimizer).items()}
    assert not trainer.step(step_of(1, [(9,)]), 1e-3).applied
    state = trainer.state_dict()
    np.testing.assert_equal(state.parameters | state.optimizer, before)


@pytest.mark.slow(reason="three larger models")
def test_checkpointing_chunks_and_nf4_save_memory(start, mx, tmp_path, monkeypatch):
    def peak(trainer, lengths):
        before = mx.get_active_memory()
        mx.reset_peak_memory()
        trainer.step(step_of(0, [lengths]), 0.0)
        return mx.get_peak_memory() - before

    deep = make_family(tmp_path / "deep", "llama", num_hidden_layers=8)
    roomy = start(deep)[0]
    monkeypatch.setattr("yeto.backends.mlx.device.memory_bytes", lambda: 1 << 20)
    # About 0.4. It varies by a few percent, because MLX frees buffers on another thread.
    assert peak(start(deep)[0], (128,)) < 0.5 * peak(roomy, (128,))

    wordy = make_family(tmp_path / "wordy", "llama", vocab_size=16000, num_hidden_layers=1)
    whole, chunked = (start(wordy, f"--loss-chunk={size}")[0] for size in (1 << 30, 1 << 17))
    assert peak(chunked, (128,)) < 0.3 * peak(whole, (128,))

    wide = make_family(tmp_path / "wide", "llama", intermediate_size=4096, num_hidden_layers=16)
    trainer = start(wide, "--base-quantization=nf4", "--lora-targets=q_proj")[0]
    trainer.engine.model.checkpointing = False
    assert peak(trainer, (2, 2)) < 0.5 * (wide / "model.safetensors").stat().st_size


def misread_theta(monkeypatch):
    from yeto.backends.mlx import model

    honest = model.rope_arguments
    monkeypatch.setattr(model, "rope_arguments", lambda config: honest(config) | {"base": 10000})


def misread_routing(monkeypatch):
    from yeto.backends.mlx import model

    honest, change = model.mlx_arguments, {"norm_topk_prob": False}
    monkeypatch.setattr(model, "mlx_arguments", lambda config: honest(config) | change)


def leak_between_rows(monkeypatch):
    monkeypatch.setattr("yeto.backends.mlx.packed._mask", lambda *_: "causal")


@pytest.mark.parametrize(
    ("fault", "words"),
    [
        (misread_theta, "the rotary embedding at position"),
        (misread_routing, "the output of block 1 is off"),
        (leak_between_rows, "packed rows are off"),
    ],
)
def test_the_start_check_refuses_a_wrong_model(start, monkeypatch, fault, words):
    fault(monkeypatch)
    with pytest.raises(YetoError, match=words):
        start("qwen3_moe", "--dtype=bf16")


def test_missing_weights_are_refused(start, models, tmp_path):
    file = shutil.copytree(models("llama"), tmp_path / "model") / "model.safetensors"
    save_file({n: t for n, t in load_file(file).items() if n != "lm_head.weight"}, file)
    with pytest.raises(YetoError, match="1 weights are missing, starting with lm_head.weight"):
        start(file.parent)


@pytest.mark.parametrize(
    "more",
    [
        "--packing=on --seq-len=96 --weight-decay=0.1 --clip=0.5 --rslora --betas=0.8,0.9",
        pytest.param(
            "--optimizer=sgd --weight-decay=0.1 --base-quantization=nf4 --lora-targets=attention",
            marks=pytest.mark.slow(reason="a variant"),
        ),
    ],
)
def test_an_island_trains_samples_and_saves_as_a_torch_island_does(
    lab: Lab, models, heldout_file, more
):
    from peft import LoraConfig

    lab.model = models("mistral")
    line = [f"--val-data={heldout_file}", "--epochs=1", "--sample-prompt=say 3", *more.split()]
    ours, theirs = lab.run(*line, *MLX, folder="mlx"), lab.run(*line, folder="torch")
    assert any(row.get("text") for row in ours)
    for own, other in zip(ours, theirs, strict=True):
        assert own.get("text") == other.get("text")
        for key in ("loss", "grad_norm", "clip_share", "tokens", "targets", "lr"):
            assert own.get(key) == (other.get(key) and pytest.approx(other[key], rel=1e-4)), key
    saved, expected = (load_file(lab.out / name / WEIGHTS) for name in ("mlx", "torch"))
    assert saved.keys() == expected.keys()
    for name, tensor in saved.items():
        np.testing.assert_allclose(tensor, expected[name], atol=1e-4)
    folders = [lab.out / name / "adapter" for name in ("mlx", "torch")]
    assert LoraConfig.from_pretrained(folders[0]) == LoraConfig.from_pretrained(folders[1])
    own, other = (json.loads((one / "yeto_manifest.json").read_text()) for one in folders)
    assert own["files"].keys() == other["files"].keys()
    assert all(own[key] == other[key] for key in ("adapter", "base", "data"))
    own, other = (one["score"]["heldout"]["scores"]["loss"] for one in (own, other))
    assert own == other | {"totals": pytest.approx(other["totals"], rel=1e-4)}


def run_until(lab: Lab, step, *line, folder):
    honest = TrainingLoop._between_steps

    def heed(self, *rest):
        if self._state.counts.steps == step:
            raise Preempted
        honest(self, *rest)

    with patch.object(TrainingLoop, "_between_steps", heed):
        lab.run(*line, code=PREEMPTED, folder=folder)


@VARIANT
@pytest.mark.parametrize("more", ["--lora-dropout=0.2", "--optimizer=sgd"])
def test_an_island_resumes_bit_for_bit(lab: Lab, more):
    line = [*MLX, "--epochs=1", more]
    lab.run(*line, folder="whole")
    run_until(lab, 3, *line, folder="broken")
    assert [row["from_step"] for row in lab.run(*line, folder="broken") if "event" in row] == [3]
    assert losses(lab.out / "broken") == losses(lab.out / "whole")
    assert last_digests(lab.out / "broken") == last_digests(lab.out / "whole")


@pytest.mark.slow(reason="several trainers")
def test_torch_and_mlx_resume_from_each_other(lab: Lab):
    lab.run("--epochs=1", folder="whole")
    run_until(lab, 2, "--epochs=1", folder="mixed")
    run_until(lab, 4, "--epochs=1", *MLX, folder="mixed")
    rows = lab.run("--epochs=1", folder="mixed")
    assert [row["from_step"] for row in rows if "event" in row] == [2, 4]
    assert losses(lab.out / "mixed") == pytest.approx(losses(lab.out / "whole"), rel=1e-5)


@pytest.mark.slow(reason="several trainers")
def test_a_bf16_adapter_is_a_starting_point(lab: Lab, heldout_file):
    from safetensors import torch as files

    line = ["--local-steps=2", f"--val-data={heldout_file}", *MLX]
    after = lab.run(*line, folder="parent")[-1]["loss"]
    file = lab.out / "parent" / WEIGHTS
    files.save_file({name: t.bfloat16() for name, t in files.load_file(file).items()}, file)
    rows = lab.run(*line, f"--resume-from={file.parent}", "--allow-weights-only", folder="child")
    assert rows[0]["loss"] == pytest.approx(after, rel=1e-3)


@pytest.mark.parametrize(
    "flag",
    [
        "--tuning full", "--dora", "--train-modules lm_head", "--untie", "--optimizer muon",
        "--optimizer adamw-8bit", "--device cuda", "--device npu", "--dtype fp16", "--ranks 2",
        "--attention-backend flex", "--attention-backend flash-attn-2", "--kernel-backend liger",
        "--shard fsdp", "--deterministic", "--tensor-parallel 2", "--model-kind diffusion",
    ],
)  # fmt: skip
@pytest.mark.parametrize("when", ["--check", "--out-dir=unused"])
def test_unsupported_flags_are_refused(capsys, flag, when):
    assert main(["--model=m", "--data=d", when, *MLX, *flag.split()]) == 64
    who = "the mlx backend" if "muon" in flag else "--island-backend mlx"
    assert f"{who} does not support {flag.split()[0]}" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("model", "changes", "flag", "words"),
    [
        ("llama", {"model_type": "gemma2"}, "", "type gemma2"),
        ("llama", {"quantization": {"bits": 4}}, "", "--base-quantization nf4"),
        ("llama", {"hidden_act": "gelu"}, "", "hidden_act = gelu"),
        ("llama", {"attention_dropout": 0.1}, "", "attention_dropout = 0.1"),
        ("llama", {"auto_map": {"AutoModelForCausalLM": "a.B"}}, "--trust-remote-code", "own"),
        ("llama", {}, "--lora-targets=w_proj", "matches no linear layer"),
        ("qwen3", {"attention_bias": True}, "", "attention_bias = True"),
        ("qwen3_moe", {}, "--lora-targets=up_proj", "experts cannot have an adapter"),
        ("phi3", {}, "--seq-len=200", "use --seq-len 192 or less"),
    ],
)
def test_the_check_refuses_other_models(
    models, rows_file, tmp_path, capsys, model, changes, flag, words
):
    file = shutil.copytree(models(model), tmp_path / "model") / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))
    line = [f"--model={file.parent}", f"--data={rows_file}", "--seq-len=192", *flag.split()]
    assert main(["--check", *MLX, *line]) == 65
    assert words in capsys.readouterr().err


def test_a_low_limit_of_open_files_is_explained(monkeypatch, capsys):
    monkeypatch.setattr("resource.getrlimit", lambda _: (256, 1024))
    assert main(["--model=m", "--data=d", "--out-dir=unused", *MLX]) == 11
    assert "ulimit -Hn" in capsys.readouterr().err


def python_without(modules, code, *arguments):
    hide = f"import sys; sys.modules.update(dict.fromkeys({modules.split()}))\n"
    command = [sys.executable, "-c", hide + code, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=600)


def test_the_check_reports_the_same_as_for_torch(lab: Lab, heldout_file, capsys):
    line = flags(
        lab.model, lab.rows, lab.out, "--check", "--epochs=1", f"--val-data={heldout_file}"
    )
    reports = []
    for backend in ("mlx", "torch"):
        assert main([*line, f"--island-backend={backend}"]) == 0
        reports.append(json.loads(capsys.readouterr().out))
    del reports[1]["cuda_packages"]  # MLX uses none of them.
    assert reports[0] == reports[1]


@pytest.mark.slow(reason="a process of its own")
def test_the_self_test_needs_no_torch():
    done = python_without("torch peft accelerate", "from yeto.self_test import mlx\nmlx.main()")
    findings = [json.loads(line) for line in done.stdout.splitlines()]
    assert done.returncode == 0 and len(findings) == 10, done.stderr
    assert all(one["verdict"] == "ok" for one in findings), findings


@pytest.mark.slow(reason="a process of its own")
def test_a_machine_without_mlx_checks_but_does_not_train(lab: Lab):
    code = "from yeto.learner.cli import main\nmain(['--check', *sys.argv[1:]])\nsys.exit(main())"
    line = flags(lab.model, lab.rows, lab.out, *MLX)
    done = python_without("torch peft accelerate mlx mlx_lm", code, *line)
    assert done.returncode == 11 and "yeto[mlx]" in done.stderr, done.stderr
    assert json.loads(done.stdout)["missing_framework"] == "MLX"


def test_the_self_test_finds_a_wrong_gradient(tmp_path, mx, monkeypatch):
    from yeto.backends.mlx import packed
    from yeto.self_test import mlx as self_test

    honest = packed.Spans.attend

    def attend(self, layer, parts, window):
        return honest(self, layer, [*parts[:2], mx.stop_gradient(parts[2])], window)

    self_test.write_inputs(tmp_path)
    assert self_test.run_case("MLX fp32", tmp_path)["verdict"] == "ok"
    monkeypatch.setattr(packed.Spans, "attend", attend)
    finding = self_test.run_case("MLX fp32", tmp_path)
    assert finding["verdict"] == "bad" and finding["found"].count("limit") == 1
    assert finding["found"].endswith("(limit 1e-03)")
