# SPDX-License-Identifier: Apache-2.0
"""What is trained: tied heads, new tokens, DoRA, full copies; and what is saved of it."""

import hashlib
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from shared.models.model_fixtures import load, make_bin, make_family, make_options, stir
from shared.models.saved_models import provenance, publish, saver_of
from torch.nn import functional

from yeto.backends.pretrained import load_tokenizer, token_count
from yeto.backends.torch.model import TrainableModel
from yeto.errors import YetoError
from yeto.learner.base import open_base
from yeto.learner.cli import main
from yeto.learner.model import targets
from yeto.learner.options import parse
from yeto.learner.versions.publish import publish_description
from yeto.tasks.causal_lm import artifact
from yeto.tasks.causal_lm.batch import pack
from yeto.tasks.causal_lm.loss import TargetLoss
from yeto.tasks.causal_lm.model import load_adapted

BOTH = ("--train-modules", "embed_tokens,lm_head")
IDS = torch.arange(40, 60)[None]


def train(adapted: TrainableModel, steps: int = 3, rate: float = 0.01) -> float:
    loss, batch = TargetLoss(adapted.model, compute=adapted.compute), pack([make_bin((20, 30))])
    assert loss.agrees(batch)
    optimizer = torch.optim.AdamW(adapted.tensors, lr=rate, weight_decay=0)
    for _ in range(steps):
        optimizer.zero_grad()
        value = loss(batch)
        value.backward()
        optimizer.step()
    return float(value.detach())


def test_a_tied_head_is_one_parameter_with_one_summed_gradient(tmp_path: Path) -> None:
    folder = make_family(tmp_path / "m", "llama", tie_word_embeddings=True)
    adapted = load(folder, "--tuning", "full")
    assert "model.embed_tokens.weight" in adapted.names and "lm_head.weight" not in adapted.names
    batch = pack([make_bin((20, 30))])
    TargetLoss(adapted.model)(batch).backward()
    shared = adapted.tensors[adapted.names.index("model.embed_tokens.weight")]
    assert shared.grad is not None
    found = shared.grad.clone()
    adapted.model.zero_grad()
    inputs = {"input_ids": batch.ids, "position_ids": batch.position_ids, "use_cache": False}
    logits = adapted.model(**inputs).logits[0]
    functional.cross_entropy(logits[batch.positions], batch.labels, reduction="sum").backward()
    torch.testing.assert_close(found, shared.grad, rtol=1e-4, atol=1e-4)
    train(adapted)
    assert adapted.model.lm_head.weight is adapted.model.model.embed_tokens.weight


def test_untie_makes_two_parameters(tmp_path: Path) -> None:
    folder = make_family(tmp_path / "m", "llama", tie_word_embeddings=True)
    options = make_options(folder, "--tuning", "full", "--untie")
    adapted = load_adapted(options, open_base(str(folder), fetch_weights=True))
    kinds = dict(zip(adapted.names, adapted.kinds, strict=True))
    assert kinds["lm_head.weight"] == "head" and kinds["model.embed_tokens.weight"] == "embedding"
    train(adapted)
    assert not torch.equal(adapted.model.lm_head.weight, adapted.model.model.embed_tokens.weight)
    saved = publish(tmp_path, adapted, options, provenance(folder))
    from transformers import AutoModelForCausalLM

    opened = AutoModelForCausalLM.from_pretrained(saved)
    assert torch.equal(opened.lm_head.weight, adapted.model.lm_head.weight)
    assert torch.equal(opened.model.embed_tokens.weight, adapted.model.model.embed_tokens.weight)


def test_training_the_head_of_a_tied_model_needs_untie(tmp_path: Path) -> None:
    folder = make_family(tmp_path / "m", "llama", tie_word_embeddings=True)
    with pytest.raises(YetoError, match="ties its head") as caught:
        load(folder, "--train-modules", "lm_head")
    assert "--untie" in caught.value.hint
    adapted = load(folder, "--train-modules", "lm_head", "--untie")
    assert "base_model.model.lm_head.weight" in adapted.names


def reopened(folder: Path, saved: Path, rows: int | None = None) -> Any:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    base = AutoModelForCausalLM.from_pretrained(folder)
    if rows is not None:
        base.resize_token_embeddings(rows)
    return PeftModel.from_pretrained(base, saved).eval()


@pytest.mark.parametrize(
    "flags",
    [
        BOTH,
        ("--rslora",),
        ("--dora",),
        ("--dora", *BOTH),
        ("--lora-targets", "q_proj,lm_head"),
        ("--lora-targets", r"re:.*layers\.1\..*_proj"),
    ],
)
def test_every_form_of_adapter_trains_and_opens_in_peft(
    tmp_path: Path, flags: tuple[str, ...]
) -> None:
    folder = make_family(tmp_path / "m", "qwen2", tie_word_embeddings=False)
    options = make_options(folder, *flags)
    adapted = load_adapted(options, open_base(str(folder), fetch_weights=True))
    first = train(adapted, 1)
    assert train(adapted, 8) < 0.95 * first
    adapted.model.eval()
    saved = publish(tmp_path, adapted, options, provenance(folder))
    with torch.no_grad():
        ours, theirs = (m(input_ids=IDS).logits for m in (adapted.model, reopened(folder, saved)))
    torch.testing.assert_close(ours, theirs, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("flags", [(), ("--tuning", "full"), (*BOTH, "--dora")])
def test_half_precision_trains_float32_tensors(tmp_path: Path, flags: tuple[str, ...]) -> None:
    folder = make_family(tmp_path / "m", "llama", tie_word_embeddings=False)
    adapted = load(folder, "--dtype", "bf16", *flags)
    assert adapted.packs and all(t.dtype == torch.float32 for t in adapted.tensors)
    assert (adapted.compute is None) == ("full" not in flags)
    first = train(adapted, 1)
    assert train(adapted, 8) < 0.95 * first


@pytest.mark.parametrize("family", ["qwen2", "gpt2"])
@pytest.mark.parametrize("flags", [(), ("--dora",)])
def test_our_layer_has_the_gradients_of_pefts(
    tmp_path: Path, family: str, flags: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    from peft.tuners.lora.layer import Linear

    from yeto.backends.torch.lora import LoraLinear

    adapted = load(make_family(tmp_path / "m", family), *flags)
    stir(adapted)
    loss, batch = TargetLoss(adapted.model), pack([make_bin((20, 30))])
    found = []
    for forward in (LoraLinear.forward, Linear.forward):
        monkeypatch.setattr(LoraLinear, "forward", forward)
        adapted.model.zero_grad()
        loss(batch).backward()
        found.append([tensor.grad.clone() for tensor in adapted.tensors if tensor.grad is not None])
    assert len(found[0]) == len(adapted.tensors)
    for ours, theirs in zip(*found, strict=True):
        assert float((ours - theirs).norm()) <= 1e-5 * float(theirs.norm())


@pytest.mark.parametrize("family", ["llama", "gemma2"])
def test_checkpointing_changes_no_gradient(tmp_path: Path, family: str) -> None:
    adapted = load(make_family(tmp_path / "m", family), "--gradient-checkpointing", "on")
    stir(adapted)
    loss, batch = TargetLoss(adapted.model), pack([make_bin((20, 30))])
    found = []
    for on in (True, False):
        adapted.set_checkpointing(on)
        assert adapted.base.model.layers[0].gradient_checkpointing == on
        adapted.model.zero_grad()
        loss(batch).backward()
        found.append([tensor.grad.clone() for tensor in adapted.tensors if tensor.grad is not None])
    assert len(found[0]) == len(adapted.tensors)
    for a, b in zip(*found, strict=True):
        assert (a - b).norm() <= 1e-6 * b.norm()


def test_new_tokens_are_refused_or_get_trained_rows(tmp_path: Path) -> None:
    folder = make_family(tmp_path / "m", "llama", vocab_size=268, tie_word_embeddings=False)
    base = open_base(str(folder), fetch_weights=True)
    with pytest.raises(YetoError, match="270 tokens, .* only 268 rows") as caught:
        load_tokenizer(base)
    assert "--train-modules" in caught.value.hint
    options = make_options(folder, *BOTH)
    adapted = load_adapted(options, base)
    assert adapted.base.get_input_embeddings().weight.shape[0] == 270
    stir(adapted)
    adapted.model.eval()
    given = provenance(make_family(tmp_path / "other", "llama"))
    saved = publish(tmp_path, adapted, options, given)
    ids = torch.tensor([[268, 269, 5]])
    with torch.no_grad():
        ours = adapted.model(input_ids=ids).logits
        theirs = reopened(folder, saved, 270)(input_ids=ids).logits
    torch.testing.assert_close(ours, theirs, rtol=1e-4, atol=1e-4)


def test_a_padded_embedding_keeps_its_rows(tmp_path: Path) -> None:
    folder = make_family(tmp_path / "m", "llama", tie_word_embeddings=False)
    assert token_count(load_tokenizer(open_base(str(folder), fetch_weights=True))) == 270
    adapted = load(folder, *BOTH)
    assert adapted.base.get_input_embeddings().weight.shape[0] == 320


def test_experts_are_not_named_in_the_targets(tmp_path: Path) -> None:
    folder = make_family(tmp_path / "m", "mixtral")
    for flags in ((), ("--dora",)):
        with pytest.raises(YetoError, match="matches no linear layer") as caught:
            load(folder, "--lora-targets", "gate_up_proj", *flags)
        assert "experts" in caught.value.hint


def test_targets_are_found_by_flag() -> None:
    names = [
        f"transformer.h.{i}.{leaf}"
        for i in range(2)
        for leaf in ("attn.c_attn", "attn.c_proj", "mlp.c_fc", "mlp.c_proj")
    ] + ["lm_head"]
    assert targets.resolve("auto", names) == ["c_attn", "c_fc", "c_proj"]
    assert targets.resolve("attention", names) == ["attn.c_proj", "c_attn"]
    assert targets.resolve("lm_head,mlp.c_proj", names) == ["lm_head", "mlp.c_proj"]
    assert targets.resolve(r"re:.*\.0\.attn\..*", names) == [
        "transformer.h.0.attn.c_attn",
        "transformer.h.0.attn.c_proj",
    ]
    with pytest.raises(YetoError, match="matches no linear layer") as caught:
        targets.resolve("q_proj", names)
    assert "c_attn (2), c_fc (2), c_proj (4), lm_head (1)" in caught.value.where


def frozen_digest(adapted: TrainableModel) -> str:
    digest = hashlib.sha256()
    for name, parameter in adapted.model.named_parameters():
        if not parameter.requires_grad:
            digest.update(name.encode() + parameter.detach().numpy().tobytes())
    return digest.hexdigest()


def test_a_hundred_exports_leave_the_base_alone(tmp_path: Path) -> None:
    folder = make_family(tmp_path / "m", "llama", num_hidden_layers=1)
    options = make_options(folder)
    adapted = load_adapted(options, open_base(str(folder), fetch_weights=True))
    before, given = frozen_digest(adapted), provenance(folder)
    for _ in range(100):
        stir(adapted)  # what an exchange does: it writes the trained tensors in place
        artifact._write_adapter(tmp_path / "out", adapted, given.base)
    train(adapted)
    assert frozen_digest(adapted) == before


def test_empty_tensors_are_never_published(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from safetensors.torch import load_file, save_file

    folder = make_family(tmp_path / "m", "llama")
    options = make_options(folder)
    adapted = load_adapted(options, open_base(str(folder), fetch_weights=True))
    stir(adapted)
    write = artifact._write_adapter

    def broken(into: Path, *rest: Any) -> None:
        write(into, *rest)
        saved = load_file(into / artifact.WEIGHTS)
        save_file({name: t[:0] for name, t in saved.items()}, into / artifact.WEIGHTS)

    monkeypatch.setattr(artifact, "_write_adapter", broken)
    with pytest.raises(YetoError, match="saved with the unexpected shape") as caught:
        publish(tmp_path / "out", adapted, options, provenance(folder))
    assert caught.value.exit_code == 82 and not list((tmp_path / "out").iterdir())


@pytest.mark.parametrize(
    ("family", "flags", "config"),
    [
        ("llama", (), "adapter_config.json"),
        ("gpt2", ("--tuning", "full"), "config.json"),
        ("mixtral", (), "adapter_config.json"),
        ("mixtral", ("--tuning", "full"), "yeto_export_layout.json"),  # stored in another form
    ],
)
def test_a_description_has_all_but_the_weights(
    tmp_path: Path, family: str, flags: tuple[str, ...], config: str
) -> None:
    from safetensors import safe_open

    folder = make_family(tmp_path / "m", family)
    options = make_options(folder, *flags)
    adapted = load_adapted(options, open_base(str(folder), fetch_weights=True))
    path = tmp_path / "description.safetensors"
    given = provenance(folder)
    saver = saver_of(adapted, options, given)
    publish_description(path, options, given, saver.contents(), saver.save_config)
    with safe_open(path, framework="np") as file:
        names = set(file.keys())
        manifest = json.loads(file.get_tensor("yeto_manifest.json").tobytes())
    assert {config, "tokenizer.json", "yeto_manifest.json"} <= names
    assert not [name for name in names if name.endswith(".safetensors")]
    assert manifest["kind"] == ("model" if flags else "adapter")


def test_a_model_that_training_left_as_it_was_is_not_published(tmp_path: Path) -> None:
    folder = make_family(tmp_path / "m", "llama")
    options = make_options(folder, "--tuning", "full")
    adapted = load_adapted(options, open_base(str(folder), fetch_weights=True))
    with pytest.raises(YetoError, match="the saved model equals the base"):
        publish(tmp_path / "out", adapted, options, provenance(folder))


@pytest.mark.parametrize(
    "flags",
    [("--tuning", "full", "--dora"), ("--tuning", "full", "--base-quantization", "nf4"),
     ("--tuning", "full", *BOTH)],
)  # fmt: skip
def test_what_cannot_go_together_is_refused(flags: tuple[str, ...]) -> None:
    with pytest.raises(YetoError) as caught:
        parse(["--model", "m", "--data", "d", "--out-dir", "o", *flags])
    assert caught.value.code == "E_CONFLICT"


@pytest.mark.parametrize(
    "flags",
    [("--tuning", "full", "--inner-lr", "0.001"), ("--base-quantization", "nf4", "--dora")],
)
def test_an_island_trains_and_finishes_whatever_is_trained(
    llama_folder: Path, rows_file: Path, tmp_path: Path, flags: tuple[str, ...]
) -> None:
    fixed = ["--data", str(rows_file), "--out-dir", str(tmp_path), "--device", "cpu"]
    rate = ["--inner-lr", "0.01", "--epochs", "3"]
    assert main(["--model", str(llama_folder), *fixed, *rate, *flags]) == 0
    lines = (tmp_path / "metrics.jsonl").read_text().splitlines()
    losses = [row["loss"] for row in map(json.loads, lines) if "event" not in row]
    assert losses[-1] < losses[0]
    name = "model" if "full" in flags else "adapter"
    manifest = json.loads((tmp_path / name / "yeto_manifest.json").read_text())
    assert manifest["kind"] == name


def test_checkpointing_does_not_repeat_the_last_product_of_a_block(tmp_path):
    from torch.utils.flop_counter import FlopCounterMode

    in_place = {torch.ops.aten.addmm_: lambda _out, a, b, **_: 2 * a.numel() * b[1]}
    adapted = load(make_family(tmp_path, "llama"))
    flops, embedded = {}, torch.ones(1, 20, 32, requires_grad=True)
    for on in (False, True):
        adapted.set_checkpointing(on)
        with FlopCounterMode(display=False, custom_mapping=in_place) as forward:
            states = adapted.base.model(inputs_embeds=embedded, use_cache=False)[0]
        with FlopCounterMode(display=False, custom_mapping=in_place) as backward:
            states.sum().backward()
        flops[on] = backward.get_total_flops()
    down_proj = 2 * (2 * 20 * 48 * 32)  # Two blocks, 20 tokens.
    assert 0 < flops[True] - flops[False] <= forward.get_total_flops() - down_proj
