# SPDX-License-Identifier: Apache-2.0
"""Goal: `yeto merge` takes the adapters that people bring, and refuses those that it would misread.

Method: PEFT saves adapters of tiny random models, and the merged model must have their logits.
"""

import dataclasses
import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import LoraConfig, TrainableTokensConfig, get_peft_model
from safetensors.torch import load_file
from shared.models.merging import IDS, adapted, logits, open_model, yeto

# isort: split
from shared.models.family_fixtures import make_published, open_published
from shared.models.model_fixtures import VOCABULARY, make_family

NEW = [VOCABULARY + 1, VOCABULARY, VOCABULARY + 2]
ALL_ROWS = torch.tensor([[5, *NEW, 7, 41]])


def train(model: Any, config: Any, folder: Path, idle: str = "none", **saving: Any) -> Any:
    """Saves a random adapter. Modules with `idle` in their name keep their first values."""
    torch.manual_seed(0)
    model = get_peft_model(model, config)
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if parameter.requires_grad and not any(word in name for word in idle.split("|")):
                parameter.add_(0.1 * torch.randn_like(parameter))
    model.save_pretrained(folder / "adapter", **saving)
    return model.eval()


def merge(folder: Path, *flags: str, code: int = 0) -> dict[str, Any]:
    return yeto("--adapter", folder / "adapter", "--out", folder / "out", *flags, code=code)


def assert_same_logits(merged: Any, model: Any, ids: torch.Tensor = IDS) -> None:
    torch.testing.assert_close(logits(merged, ids), logits(model, ids), rtol=1e-3, atol=1e-4)


def edit_config(folder: Path, **fields: Any) -> None:
    path = folder / "adapter" / "adapter_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | fields))


def lora(*targets: str, **fields: Any) -> LoraConfig:
    return LoraConfig(r=4, target_modules=["q_proj", *targets], **fields)


@pytest.fixture(scope="module")
def llamas(tmp_path_factory: pytest.TempPathFactory) -> dict[bool, Path]:
    """By whether the head is tied to the embedding."""
    return {
        tied: make_family(tmp_path_factory.mktemp("llama"), "llama", tie_word_embeddings=tied)
        for tied in (False, True)
    }


def resized(base: Path, rows: int = VOCABULARY + len(NEW)) -> Any:
    model = open_model(base)
    torch.manual_seed(1)
    model.resize_token_embeddings(rows, mean_resizing=False)
    return model


@pytest.mark.parametrize(
    ("model_type", "idle"),
    [
        ("qwen3_5", "none"),
        ("qwen3_5_moe", "none"),
        ("llama4", "none"),
        ("gemma3", "vision"),
        ("gemma4_unified", "vision|audio"),
        ("nemotron_h", "none"),
        ("laguna", "none"),
    ],
)
def test_names_that_transformers_changes_on_loading(model_type, idle, tmp_path):
    """As in the first release: AutoModelForCausalLM takes the text part out of some wrappers, and
    in others the towers get adapters that are never trained."""
    base = make_published(tmp_path / "base", model_type)
    model = open_model(base, torch.float32)
    linear = {n.split(".")[-1] for n, m in model.named_modules() if type(m) is torch.nn.Linear}
    targets = linear - {"lm_head"} - ({"out_proj"} if model_type == "nemotron_h" else set())
    if model_type in ("qwen3_5_moe", "laguna", "nemotron_h"):  # PEFT takes these for the experts.
        targets -= {"gate_proj", "up_proj", "down_proj"}
    model = train(model, LoraConfig(r=4, target_modules=sorted(targets)), tmp_path, idle)
    told = merge(tmp_path, "--dtype", "fp32")
    saved = load_file(tmp_path / "adapter" / "adapter_model.safetensors")
    assert (told["merged"], told["replaced"]) == (len(saved) // 2, 0)
    assert_same_logits(open_published(tmp_path / "out"), model)


def test_a_tower_with_unknown_names_is_skipped_only_if_untrained(tmp_path):
    base = make_published(tmp_path / "base", "kimi_k25")
    config = LoraConfig(r=4, target_modules=["q_proj", "o_proj"])
    train(open_published(base), config, tmp_path)
    assert "vision_tower" in merge(tmp_path, code=65)["what"]
    model = train(open_published(base), config, tmp_path, "vision")
    merge(tmp_path, "--dtype", "fp32")
    assert_same_logits(open_published(tmp_path / "out"), model)


@pytest.mark.parametrize("model_type", ["gemma3", "qwen3_5", "llama4", "deepseek_v4", "glm4_moe"])
def test_new_tokens_in_models_with_other_names(model_type, tmp_path):
    base = make_published(tmp_path / "base", model_type)
    model = open_published(base)
    if model_type != "deepseek_v4":  # Its routing table has a row for each token.
        model.resize_token_embeddings(VOCABULARY + len(NEW), mean_resizing=False)
    targets = r"(?!.*vision).*\.(q_proj|q_a_proj)"
    config = LoraConfig(r=4, target_modules=targets, modules_to_save=["embed_tokens", "lm_head"])
    model = train(model, config, tmp_path)
    assert merge(tmp_path, "--dtype", "fp32")["replaced"] == 2
    assert_same_logits(open_published(tmp_path / "out"), model)


BOTH = {"embed_tokens": NEW, "lm_head": NEW}
NEW_TOKENS = {
    "copies": lambda: lora(modules_to_save=["embed_tokens", "lm_head"]),
    "tied-copies": lambda: lora(modules_to_save=["embed_tokens"], ensure_weight_tying=True),
    "head-copy": lambda: lora(modules_to_save=["lm_head"]),
    "embedding-copy": lambda: lora(modules_to_save=["embed_tokens"]),
    "resized-only": lora,
    "lora": lambda: lora("embed_tokens", "lm_head"),
    "tied-lora": lambda: lora("embed_tokens", "lm_head", ensure_weight_tying=True),
    "lora-and-copy": lambda: lora("embed_tokens", modules_to_save=["lm_head"]),
    "tokens": lambda: lora(trainable_token_indices=[5, *NEW]),
    "tokens-of-both": lambda: lora(trainable_token_indices=BOTH),
    "other-tokens": lambda: lora(trainable_token_indices=BOTH | {"lm_head": [7, *NEW]}),
    "head-tokens": lambda: lora(trainable_token_indices={"lm_head": NEW}),
}


@pytest.mark.parametrize("tied", [False, True], ids=["untied", "tied"])
@pytest.mark.parametrize("recipe", NEW_TOKENS)
def test_an_adapter_with_new_tokens_keeps_its_logits(llamas, recipe, tied, tmp_path):
    model = train(resized(llamas[tied]), NEW_TOKENS[recipe](), tmp_path)
    merge(tmp_path)
    assert_same_logits(open_model(tmp_path / "out"), model, ALL_ROWS)


@pytest.mark.parametrize("recipe", ["embed_tokens", "lm_head", "tokens-without-lora"])
def test_new_rows_of_one_layer_are_enough_only_if_both_are_tied(llamas, recipe, tmp_path):
    """If one of embedding and head is a target, PEFT does not save the other."""
    for tied in (False, True):
        tokens = TrainableTokensConfig(token_indices=NEW)
        config = tokens if recipe == "tokens-without-lora" else lora(recipe)
        model = train(resized(llamas[tied]), config, tmp_path)
        if not tied:
            assert "320 and 323 rows" in merge(tmp_path, code=65)["what"]
    merge(tmp_path)
    assert_same_logits(open_model(tmp_path / "out"), model, ALL_ROWS)


@pytest.mark.parametrize("tied", [False, True], ids=["untied", "tied"])
def test_trained_rows_stand_in_for_layers_that_were_not_saved(llamas, tied, tmp_path):
    config = lora(trainable_token_indices=NEW if tied else BOTH)
    model = train(resized(llamas[tied]), config, tmp_path, save_embedding_layers=False)
    told = merge(tmp_path)
    assert (told["merged"], told["replaced"]) == (2, 1 if tied else 2)
    assert_same_logits(open_model(tmp_path / "out"), model, ALL_ROWS)


@pytest.mark.parametrize(
    "config",
    [lora(trainable_token_indices=NEW), lora(trainable_token_indices={"embed_tokens": NEW[:1]})],
    ids=["head", "gap"],
)
def test_new_rows_that_are_saved_nowhere_are_refused(llamas, config, tmp_path):
    train(resized(llamas[False]), config, tmp_path, save_embedding_layers=False)
    assert "save_embedding_layers=True" in merge(tmp_path, code=65)["hint"][0]


@pytest.mark.parametrize("rows", [VOCABULARY - 8, VOCABULARY + 8])
def test_the_bias_of_a_head_follows_the_vocabulary(rows, tmp_path):
    model = resized(make_family(tmp_path / "base", "phi"), rows)
    model = train(model, NEW_TOKENS["copies"](), tmp_path)
    merge(tmp_path)
    assert_same_logits(open_model(tmp_path / "out"), model)


@pytest.mark.parametrize("has_config", [True, False])
def test_the_end_token_of_the_adapters_tokenizer_stops_the_model(has_config, tmp_path):
    from transformers import AutoTokenizer

    base = make_family(tmp_path / "base", "llama")
    if not has_config:
        (base / "generation_config.json").unlink()
    train(resized(base), NEW_TOKENS["copies"](), tmp_path)
    tokenizer = AutoTokenizer.from_pretrained(base)
    before = tokenizer.eos_token_id
    tokenizer.add_special_tokens({"eos_token": "<|done|>"})
    tokenizer.save_pretrained(tmp_path / "adapter")
    assert any("<|done|>" in note for note in merge(tmp_path)["notes"])
    stops = open_model(tmp_path / "out").generation_config.eos_token_id
    assert stops == [tokenizer.eos_token_id, before]


# Fields of LoraConfig whose adapters cannot be merged, and those that the tensors contradict.
REFUSED = {
    "alora_invocation_tokens": [1], "arrow_config": {"top_k": 2}, "kasa_config": {"beta": 1},
    "layer_replication": [[0, 2]], "lora_bias": True, "monteclora_config": {"num_samples": 2},
    "target_parameters": ["w"], "use_bdlora": {"nblocks": 2}, "use_qalora": True,
    "init_lora_weights": "lora_ga", "peft_type": "ADALORA", "use_dora": True,
    "trainable_token_indices": [1], "target_modules": ["v_proj"], "exclude_modules": ["q_proj"],
    "layers_to_transform": [0], "r": 8, "rank_pattern": {"layers.1.self_attn.q_proj": 2},
}  # fmt: skip


@pytest.fixture
def saved(llamas, tmp_path):
    train(open_model(llamas[False]), lora(), tmp_path)
    return tmp_path


@pytest.mark.parametrize("field", [*REFUSED, "use_new_variant", "output_scale"])
def test_a_setting_that_would_be_misread_is_refused_by_name(saved, field):
    edit_config(saved, **{field: (REFUSED | {"output_scale": 0}).get(field, True)})
    named = {
        "r": "gives rank 8, but the LoRA matrices have rank 4",
        "rank_pattern": "gives rank 2",
        "peft_type": "ADALORA",
        "trainable_token_indices": "trainable tokens",
    }
    assert named.get(field, field) in merge(saved, code=65)["what"]
    assert not (saved / "out").exists()


def test_every_field_of_the_installed_peft_is_understood(saved):
    """A field that a later PEFT adds fails here, until it is handled or refused by name."""
    fields = {field.name for field in dataclasses.fields(LoraConfig)} - set(REFUSED)
    read = {"base_model_name_or_path", "lora_alpha", "alpha_pattern"}
    edit_config(saved, **dict.fromkeys(fields - read, True), later=None, off=False, _comment="a")
    assert merge(saved)["merged"] == 2


@pytest.mark.parametrize(
    "fields",
    [
        {"velora_config": {"num_groups": 2}},
        {"init_lora_weights": "mica"},
        {"init_lora_weights": "orthogonal"},
        {"layers_to_transform": 1, "layers_pattern": "layers", "target_modules": ["q_proj"]},
        {"exclude_modules": ["layers.0.mlp.up_proj"], "bias": "lora_only"},
    ],
    ids=lambda fields: str(next(iter(fields.items()))),
)
def test_settings_that_leave_a_plain_lora_are_merged(llamas, fields, tmp_path):
    model = adapted(llamas[False], tmp_path / "adapter", **fields)
    merge(tmp_path)
    assert_same_logits(open_model(tmp_path / "out"), model)


def run(*words: Any, cwd: Path) -> subprocess.CompletedProcess[str]:
    command = [os.environ["YETO_BIN"], *map(str, words)]
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)


def test_the_report_counts_merged_and_replaced_tensors(llamas, tmp_path):
    train(open_model(llamas[False]), lora(modules_to_save=["lm_head"]), tmp_path)
    done = run("merge", "--adapter=adapter", "--out=out", cwd=tmp_path)
    assert "3 of 21 tensors changed by the adapter; 2 merged, 1 replaced" in done.stdout


@pytest.mark.parametrize("command", ["merge --adapter adapter", "export run --merge", "export run"])
@pytest.mark.parametrize(
    "asked",
    [
        "--out o --to-gguf",
        "--out o --format gguf",
        "--format=gguf",
        "--out o.gguf",
        "--out o.GGUF/",
    ],
)
def test_gguf_is_refused_with_the_command_that_converts(command, asked, tmp_path):
    done = run(*command.split(), *asked.split(), cwd=tmp_path)
    assert done.returncode == 64 and "--gguf q8_0" in done.stderr, done.stderr
    assert not list(tmp_path.iterdir())
