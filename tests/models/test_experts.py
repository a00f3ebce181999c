# SPDX-License-Identifier: Apache-2.0
"""LoRA and NF4 for fused experts, judged by PEFT, Transformers, bitsandbytes and PyTorch's Muon."""

import json
import os
import subprocess
import sys
import warnings
from functools import cache
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from shared import engine_envs
from shared.combinations import slow_except
from shared.models.exact_muon import muon_in_float32
from shared.models.family_fixtures import make_published, open_published
from shared.models.family_runs import HELDOUT, YETO
from shared.models.model_fixtures import load, make_options, stir
from shared.models.saved_models import delivered, expect_same_logits
from shared.training.forked_ranks import on_ranks

from yeto import _core
from yeto.backends.torch import nf4
from yeto.backends.torch.muon import make_muon
from yeto.backends.torch.optimizer import tensor_roles
from yeto.errors import YetoError
from yeto.kernels import expert_projection
from yeto.learner.base import open_base
from yeto.learner.checks.capabilities import expert_rank, facts_of, trainer_of
from yeto.learner.exchange.optimizer_recipe import optimizer_recipe
from yeto.learner.ranks import Ranks
from yeto.tasks.causal_lm import compare
from yeto.tasks.causal_lm.model import check_targets

CPU = torch.device("cpu")
RANK, NF4, RL = "--lora-expert-r=3", "--base-quantization=nf4", "--training-mode=rl"
SLOW = pytest.mark.slow(reason="another family or variant")
OTHERS = """qwen3_next qwen3_5_moe deepseek_v3 deepseek_v4 kimi_k25 glm4_moe glm_moe_dsa minimax_m2
    laguna nemotron_h granitemoehybrid lfm2_moe gemma4""".split()
FAMILIES = slow_except(["qwen3_moe", "gpt_oss", "llama4", *OTHERS], "qwen3_moe")
CHANGES = {
    "qwen3_moe": {"moe_intermediate_size": 24},  # No matrix is square.
    "gpt_oss": {"intermediate_size": 200},  # The pieces of a merge end inside an expert.
    "gemma4": dict(enable_moe_block=True, num_experts=4, top_k_experts=2, moe_intermediate_size=24),
}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    root = tmp_path_factory.mktemp("published")
    return cache(lambda family: make_published(root / family, family, **CHANGES.get(family, {})))


def merge(adapter, out, *flags):
    line = [YETO, "merge", "--adapter", adapter, "--out", out, "--dtype", "fp32", *flags]
    return subprocess.run(line, capture_output=True, text=True)


def merged(adapter, out, *flags):
    done = merge(adapter, out, *flags)
    assert done.returncode == 0, done.stderr
    return open_published(out)


def gradients(model, run=lambda call: call()):
    ids = torch.tensor(HELDOUT[:1])
    loss = run(lambda: model(input_ids=ids, labels=ids, use_cache=False).loss)
    loss.backward()
    found = {name: one.grad for name, one in model.named_parameters() if one.requires_grad}
    return found | {"loss": loss.detach()}


def expect_same_training(ours, theirs):
    expect_same_logits(ours, theirs.eval())
    found = gradients(ours)
    torch.testing.assert_close(found, gradients(theirs), rtol=1e-3, atol=1e-5)
    experts = [one for name, one in found.items() if ".experts." in name]
    assert experts and all(one.any() for one in experts)


@pytest.mark.parametrize("family", FAMILIES)
def test_peft_computes_and_merges_the_adapter_as_we_do(base, tmp_path, family):
    ours, saved = delivered(base(family), tmp_path, RANK, *["--rslora"] * (family == "gpt_oss"))
    theirs = PeftModel.from_pretrained(open_published(base(family)), saved, is_trainable=True)
    expect_same_training(ours.model, theirs)
    assert {one.r["default"] for one in theirs.modules() if hasattr(one, "parameter_name")} == {3}
    scales = [one.scaling["default"] for one in theirs.modules() if hasattr(one, "lora_A")]
    assert min(scales) == pytest.approx(max(scales))
    with ours.model.disable_adapter():
        expect_same_logits(ours.model, open_published(base(family)))
    result = merged(saved, tmp_path / "merged")
    torch.testing.assert_close(result.state_dict(), theirs.merge_and_unload().state_dict())
    expect_same_logits(result, ours.model)


def test_the_checks_of_a_merge_load_experts_without_a_false_warning(base, tmp_path):
    ours, saved = delivered(base("qwen3_moe"), tmp_path, RANK)
    rows = ours.model.get_input_embeddings().num_embeddings
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        loaded = compare.as_trained(base("qwen3_moe"), saved, rows)
    assert not [one for one in caught if "_pattern" in str(one.message)]
    expect_same_logits(ours.model, loaded.eval())


@pytest.mark.parametrize("family", FAMILIES)
def test_nf4_equals_transformers_with_dequantized_weights(base, tmp_path, monkeypatch, family):
    monkeypatch.setattr(expert_projection, "_UNPACKED_VALUES", 2500)  # Several uneven steps.
    ours, saved = delivered(base(family), tmp_path, RANK, NF4)
    assert any(isinstance(one, nf4.Nf4Weight) for one in ours.model.modules())
    theirs = compare.as_trained(base(family), saved, len(ours.base.get_input_embeddings().weight))
    theirs.set_requires_grad("default")
    expect_same_training(ours.model, theirs)
    expect_same_logits(merged(saved, tmp_path / "merged", "--nf4-base"), ours.model)


@pytest.mark.parametrize("flag", ["--nf4-experts=off", "--dora"])
def test_experts_without_an_adapter_are_quantized_by_default(base, tmp_path, flag):
    ours, saved = delivered(base("qwen3_moe"), tmp_path, NF4, "--lora-expert-r=0", flag)
    assert not [name for name in ours.names if ".experts." in name]
    assert any(isinstance(one, nf4.Nf4Weight) for one in ours.model.modules()) == (flag == "--dora")
    expect_same_logits(merged(saved, tmp_path / "merged", "--nf4-base"), ours.model)


@pytest.mark.parametrize("doubled", [False, True])
@pytest.mark.parametrize("shape", [(3, 7, 11), (3, 130, 128)])
def test_each_part_has_the_values_of_the_native_codec(monkeypatch, shape, doubled):
    monkeypatch.setattr(nf4, "_PACKED_TOGETHER", 4096)
    weight = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    packed = nf4.Nf4Weight(weight, 3, doubled, CPU)
    for found, part in zip(packed.unpack(1, 2), weight.flatten(1).numpy()[1:], strict=True):
        wanted = _core.nf4_dequantize(*_core.nf4_quantize(part, doubled), part.size)
        np.testing.assert_array_equal(found.flatten(), wanted)


UNPACK_BOTH_WAYS = """
import torch
from yeto.backends.torch import nf4

packed = nf4.Nf4Weight(torch.randn(3, 600, 64), 6, True, torch.device("cpu"))
wanted = packed.unpack(1, 2)
nf4.has_kernels = lambda _: True
torch.testing.assert_close(packed.unpack(1, 2), wanted)
"""


@pytest.mark.slow(reason="it imports PyTorch in another process")
def test_the_cpu_kernel_of_bitsandbytes_unpacks_the_same_values():
    env = os.environ | {"PYTHONPATH": str(engine_envs.install("kernels"))}
    subprocess.run([sys.executable, "-c", UNPACK_BOTH_WAYS], env=env, check=True)


@pytest.mark.parametrize(
    ("family", "flags", "ranks"),
    [
        pytest.param("qwen3_moe", "--gradient-checkpointing=on", 2, marks=SLOW),
        pytest.param(
            "qwen3_moe", "--lora-expert-r=peft --gradient-checkpointing=on", 2, marks=SLOW
        ),
        pytest.param("gpt_oss", "--dtype=bf16 --nf4-double=off", 3, marks=SLOW),
        pytest.param("qwen2", "--dora --lora-targets=q_proj,up_proj", 2, marks=SLOW),
        pytest.param("qwen3_5_moe", "--dtype=fp16", 2, marks=SLOW),
    ],
)
def test_nf4_with_fsdp_equals_one_rank(base, family, flags, ranks):
    def train(*more):
        adapted = load(base(family), NF4, *flags.split(), *more)
        stir(adapted)
        return gradients(adapted.model, adapted.run), adapted.model

    def sharded(_group):
        found, model = train("--shard=fsdp", f"--ranks={ranks}")
        torch.testing.assert_close(found, alone)
        codes = [one.packed for one in model.modules() if isinstance(one, nf4.Nf4Weight)]
        assert codes and not list(filter(lambda one: type(one) is nf4.Nf4Linear, model.modules()))
        assert all(len(one.to_local()) < len(one) / ranks + 1 for one in codes)

    alone, _ = train()
    assert on_ranks(ranks, sharded) == [0] * ranks


def foreign(folder, out, swapped=False, **fields):
    """A random adapter that PEFT saves. `swapped` gives the axes of its versions before 0.19.1."""
    model = open_published(folder)
    for layer in model.model.layers:
        layer.mlp.experts.is_transposed |= swapped
    model = get_peft_model(model, LoraConfig(r=2, init_lora_weights=False, **fields))
    model.save_pretrained(out)
    return model


@pytest.mark.parametrize(
    "fields",
    [
        {"target_modules": "all-linear"},  # PEFT adds the router, and doubles one rank.
        {"target_modules": [], "target_parameters": ["1.mlp.experts.gate_up_proj"]},
        {"target_modules": ["q_proj", "gate_proj", "up_proj", "down_proj"], "swapped": True},
    ],
)
def test_adapters_of_other_trainers_are_merged(base, tmp_path, fields):
    wanted = foreign(base("qwen3_moe"), tmp_path / "a", **fields).merge_and_unload().state_dict()
    torch.testing.assert_close(merged(tmp_path / "a", tmp_path / "out").state_dict(), wanted)


def test_a_merge_that_would_guess_is_refused(base, tmp_path):
    adapter, out = tmp_path / "a", tmp_path / "out"
    square = make_published(tmp_path / "square", "qwen3_moe")
    foreign(square, adapter, target_modules=[], target_parameters=["gate_up_proj"])
    assert "are square" in merge(adapter, out).stderr
    assert "4 experts of 32 × 32" in merge(adapter, out, "--base", base("qwen3_moe")).stderr
    config = json.loads((adapter / "adapter_config.json").read_text())
    for change, words in [
        ({"r": 4}, "2 experts"),
        ({"r": 3}, "gives each expert rank 3"),
        ({"target_parameters": None}, "leaves out experts"),
    ]:
        (adapter / "adapter_config.json").write_text(json.dumps(config | change))
        assert words in merge(adapter, out).stderr


@pytest.mark.parametrize("rank", [[RANK], ["--lora-r=3", "--lora-expert-r=peft"]])
def test_muon_updates_each_expert_alone_on_the_island_and_at_the_syncer(base, rank):
    flags = rank + "--optimizer=muon --lr=0.1 --clip=1e9 --local-steps=1 --warmup=0".split()
    model, wanted = load(base("qwen3_moe"), *flags), []
    for name, tensor in zip(model.names, model.tensors, strict=True):
        tensor.grad, parts = torch.randn_like(tensor.data.zero_()), [...]
        if ".experts." in name:
            n = tensor.shape["_B" in name] // 3  # A doubled rank counts as two experts.
            parts = [np.s_[:, e::n] if "_B" in name else np.s_[3 * e : 3 * e + 3] for e in range(n)]
        wanted.append(torch.zeros_like(tensor))
        for part in parts:
            matrix = wanted[-1][part]
            matrix.grad = tensor.grad[part].clone()
            with muon_in_float32():
                torch.optim.Muon([matrix], lr=0.1, adjust_lr_fn="match_rms_adamw").step()
    groups = [{"params": model.tensors, "weight_decay": 0, "lr": 0.1}]
    make_muon(model, groups, (0.9, 0.99), Ranks()).step()
    torch.testing.assert_close(model.tensors, wanted, rtol=0, atol=1e-5)

    training = SimpleNamespace(at_once=1, batch=1, warmup_steps=0, conventions=None)
    training.epoch, training.total_examples = SimpleNamespace(examples=0), 0
    trainer = SimpleNamespace(data=SimpleNamespace(training=training))
    trainer.tensor_roles = lambda: tensor_roles(model)
    recipe = optimizer_recipe(make_options("m", *flags, "--schedule=constant"), trainer)
    settings = {"seed": 1, "codec": "f32", "jitter": 0.0, "preemptions": []}
    report = _core.simulate_gradients(
        settings=settings | {"recipe": recipe, "islands": [(0.1, 0.2)]},
        tensors=[(name, list(one.shape)) for name, one in zip(model.names, wanted, strict=True)],
        initial=[np.zeros(one.numel(), np.float32) for one in wanted],
        on_gradient=lambda *_: [one.grad.flatten().numpy() for one in model.tensors],
    )
    for found, one in zip(report["values"], wanted, strict=True):
        np.testing.assert_allclose(found, one.flatten(), atol=1e-5)


def test_the_default_rank_is_zero_where_experts_cannot_have_an_adapter():
    def rank(*flags):
        return expert_rank(make_options("m", *flags))

    assert (rank(), rank("--lora-r=64", "--lora-targets=all-linear"), rank(RL, RANK)) == (1, 8, 3)
    for flag in ("--lora-dropout=0.1", "--lora-targets=q_proj,gate_proj,up_proj,down_proj"):
        assert rank(flag) == 1
    for flag in """training-mode=rl dora
        lora-targets=attention island-backend=mlx tuning=full lora-expert-r=0""".split():
        assert rank(f"--{flag}") == 0, flag


def test_a_rank_that_cannot_be_trained_is_refused(base):
    with pytest.raises(YetoError, match="exclude each other"):
        make_options("m", RANK, "--dora")
    with pytest.raises(YetoError, match="this model has none"):
        check_targets(make_options("m", RANK), open_base(str(base("qwen2")), fetch_weights=False))
    for flags in ([RL, "--rl-backend=verl"], [RL, "--rl-backend=miles"], ["--island-backend=mlx"]):
        with pytest.raises(YetoError, match="cannot give experts an adapter"):
            trainer_of(make_options("m", RANK, *flags), {})
    options = make_options("m", RANK, RL)
    assert trainer_of(options, facts_of(options, "cuda", None))[0] == "native"


def test_no_engine_is_given_the_adapter_of_experts(base):
    from yeto.engines import ENGINES
    from yeto.engines.settings import ModelFacts, Settings

    def serving(*flags):
        folder = base("qwen3_moe")
        settings = Settings(make_options(folder, RL, *flags), folder, ModelFacts.read(folder))
        return [name for name, engine in ENGINES.items() if engine.serves_adapters(settings)]

    assert "vllm" in serving() and not serving(RANK) and not serving("--lora-expert-r=peft")
    assert "vllm" in serving("--lora-expert-r=axolotl")  # It selects no experts in this family.


def test_a_parent_without_adapted_experts_is_continued_unchanged(base):
    parent, child = load(base("qwen3_next"), "--lora-expert-r=0"), load(base("qwen3_next"))
    stir(parent)
    adopted = child.adopt(dict(zip(parent.names, parent.tensors, strict=True)))
    assert sorted(adopted) == child.names != parent.names
    child.assign([adopted[name] for name in child.names])
    expect_same_logits(child.model, parent.model)


@pytest.mark.parametrize("flags", [[], [RANK], ["--lora-expert-r=0"], ["--lora-expert-r=peft"]])
def test_the_planner_counts_the_values_that_are_trained(base, flags):
    line = [YETO, "shape", "--gpu=local:1xcpu", "--offline", "-o", "json", "--lora-r=4", *flags]
    plan = subprocess.check_output([*line, "--model", base("deepseek_v3")])
    assert json.loads(plan)["trained_values"] == load(base("deepseek_v3"), *flags).trainable
