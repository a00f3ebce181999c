# SPDX-License-Identifier: Apache-2.0
"""Goal: an adapter means the same in every loader, or its model card says to merge it first.

Method: the card's examples are run, and compared with the model in memory.
"""

import json
import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest
from huggingface_hub import ModelCard
from peft import PeftModel
from shared.models.chat_fixtures import make_model
from shared.models.merging import adapted, logits, open_model, yeto
from shared.models.model_fixtures import load, make_options, stir
from shared.models.saved_models import delivered, expect_same_logits
from shared.models.vision_fixtures import make_vision_model
from transformers import AutoTokenizer

from yeto import _core
from yeto.backends.pretrained import load_tokenizer
from yeto.backends.serving import ServingFiles
from yeto.engines.sglang import _as_plain_lora
from yeto.learner.base import open_base
from yeto.tasks.causal_lm.artifact import Saver
from yeto.tasks.causal_lm.check import check_model

COPIES = ("--train-modules=embed_tokens,lm_head", "--untie")


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return make_model(tmp_path_factory.mktemp("models") / "it's a $base", "chatml")


def card(result: Path) -> str:
    return (result / "MODEL_CARD.md").read_text()


def example(result: Path, language: str) -> str:
    return re.findall(f"```{language}\n(.*?)```", card(result), re.S)[0]


def loaded_by_card(result: Path, monkeypatch):
    monkeypatch.chdir(result)
    names = {}
    exec(example(result, "python"), names)
    return names["model"]


def seal(folder: Path, **manifest) -> None:
    _core.seal(str(folder), json.dumps({"schema": "yeto.manifest/1", "kind": "adapter"} | manifest))


@pytest.mark.parametrize("flag", ["--tuning=full", "--lora-r=20"])
def test_the_card_loads_and_serves_a_plain_result(base, flag, tmp_path, monkeypatch):
    trained, result = delivered(base, tmp_path, flag)
    expect_same_logits(trained.model, loaded_by_card(result, monkeypatch))
    words = shlex.split(example(result, "sh"))
    if flag == "--tuning=full":
        assert words == ["vllm", "serve", "."]
    else:
        assert words[:3] == ["vllm", "serve", str(base)]
        assert words[-4:] == ["--max-lora-rank", "32", "--lora-modules", "tuned=."]


def test_the_card_loads_the_adapter_of_a_vision_model(tmp_path, monkeypatch):
    trained, result = delivered(make_vision_model(tmp_path / "base", "qwen3_vl"), tmp_path)
    expect_same_logits(trained.model, loaded_by_card(result, monkeypatch))


def test_the_card_resizes_and_merges_for_new_tokens(tmp_path, monkeypatch):
    model, result = make_model(tmp_path / "base", "chatml"), tmp_path / "adapter"
    tokenizer = AutoTokenizer.from_pretrained(model)
    tokenizer.add_tokens([f"<new{i}>" for i in range(323 - len(tokenizer))])
    tokenizer.save_pretrained(model)
    trained, base = load(model, *COPIES), open_base(str(model), fetch_weights=True)
    stir(trained)
    serving = ServingFiles(base, load_tokenizer(base, grows=True))
    Saver(trained, make_options(model, *COPIES), base, serving).save(result, True, {})
    seal(result)
    assert logits(trained.model.eval()).shape[-1] == 323
    expect_same_logits(trained.model, loaded_by_card(result, monkeypatch))
    merge, serve = map(shlex.split, example(result, "sh").split("&&"))
    subprocess.run([os.environ["YETO_BIN"], *merge[1:]], check=True)
    expect_same_logits(trained.model, open_model(result / serve[-1]))


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ({"use_dora": True}, "DoRA"),
        ({"use_rslora": True}, "rsLoRA"),
        ({"trainable_token_indices": [5]}, "stop token"),
        ({"modules_to_save": ["lm_head"]}, "fully trained"),
        ({"target_modules": ["k_proj"]}, "fused"),
        ({"target_modules": ["lm_head"]}, "uncommon"),
        ({"r": 513}, "rank"),
    ],
)
def test_the_card_says_why_to_merge_first(base, config, reason, tmp_path):
    adapted(base, tmp_path, **config)
    (tmp_path / "tokenizer_config.json").write_text("{}")
    seal(tmp_path)
    assert re.search(f"Merge it before serving.*{reason}", card(tmp_path))
    assert example(tmp_path, "sh").startswith("yeto merge . --out")


def test_the_card_names_no_file_that_the_result_lacks(base, tmp_path, monkeypatch):
    trained, result = delivered(base, tmp_path)
    (result / "generation_config.json").unlink()  # The first release wrote none.
    seal(result)
    assert "--generation-config" not in card(result)
    expect_same_logits(trained.model, loaded_by_card(result, monkeypatch))


def test_the_card_pins_a_base_on_the_hub(base, tmp_path):
    _, result = delivered(base, tmp_path)
    seal(result, base={"source": "hub", "id": "org/model", "revision": "abc"})
    assert 'base_model: "org/model"' in card(result)
    assert '("org/model", revision="abc")' in example(result, "python")
    assert example(result, "sh").startswith("vllm serve org/model --revision abc ")


def test_the_card_describes_the_training_and_names_only_hub_data(base, tmp_path):
    _, result = delivered(base, tmp_path)
    data = [{"source": "hub", "id": "org/pairs", "rows": 9}, {"source": "file", "id": "patients"}]
    recipe = {"training_mode": "dpo", "inner_lr": 5e-6, "schedule": "<b>|"}
    seal(result, data=data, recipe=recipe, score={"eval_loss": 0.5})
    header = ModelCard.load(result / "MODEL_CARD.md").data
    assert (header.datasets, header.tags) == (["org/pairs"], ["yeto", "dpo"])
    assert header.pipeline_tag == "text-generation"
    text = card(result)
    assert "| learning rate | 5e-06 |" in text and "| their held-out loss | 0.5000 |" in text
    assert "org/pairs, 9 rows" in text and "patients" not in text and "<b>" not in text


def test_the_card_states_the_form_of_the_prompts(base, tmp_path):
    _, result = delivered(base, tmp_path)
    for forms, statement in [
        (["chat"], "Its prompts were trained in the chat template"),
        (["text"], "Its prompts were trained as plain text"),
        (["chat", "text"], "Some of its prompts were trained as plain text"),
    ]:
        seal(result, data=[{"source": "file", "prompt_format": form} for form in forms])
        assert statement in card(result)


def test_rslora_is_delivered_as_the_equal_plain_adapter(base, tmp_path, monkeypatch):
    trained, result = delivered(base, tmp_path, "--rslora", "--lora-r=8", "--lora-alpha=6")
    config = json.loads((result / "adapter_config.json").read_text())
    assert not config["use_rslora"]
    assert config["lora_alpha"] / config["r"] == pytest.approx(6 / 8**0.5)
    recorded = json.loads((result / "yeto_manifest.json").read_text())["adapter"]
    assert recorded["rslora"] and recorded["alpha"] == 6
    expect_same_logits(trained.model, loaded_by_card(result, monkeypatch))


def test_sglang_gets_an_older_rslora_adapter_as_plain_lora(base, tmp_path):
    trained = adapted(base, tmp_path, use_rslora=True)
    with _as_plain_lora(tmp_path) as folder:
        plain = PeftModel.from_pretrained(open_model(base), folder)
    assert not plain.peft_config["default"].use_rslora
    expect_same_logits(trained, plain)


def test_untying_gemma_warns_at_launch_and_after_a_merge(base, tmp_path):
    gemma, warning = make_model(tmp_path / "gemma", "strict"), "ignored by SGLang, llama.cpp"
    assert warning in str(check_model(make_options(gemma, *COPIES)).warnings)
    assert not check_model(make_options(base, *COPIES)).warnings
    _, result = delivered(gemma, tmp_path, *COPIES)
    assert warning in str(yeto(result, "--out", tmp_path / "merged")["notes"])
    text = card(tmp_path / "merged")
    assert warning in text and "vllm serve" in text
    assert "sglang.launch_server" not in text and "--gguf" not in text
