# SPDX-License-Identifier: Apache-2.0
"""Goal: a server that loads a result gets the token ids of training, and stops where it ended.

Method: a learner trains a tiny model, and Transformers' Auto classes open what it saved.
"""

from pathlib import Path
from typing import Any

import pytest
from shared.models.chat_fixtures import CHATML, make_model, talk, write_rows
from shared.models.saved_models import edit
from shared.training.scripted_island import flags, handlers
from tokenizers import Tokenizer, pre_tokenizers
from transformers import AutoTokenizer, GenerationConfig

from yeto.backends.pretrained import load_tokenizer
from yeto.backends.serving import ServingFiles
from yeto.learner.base import open_base
from yeto.learner.cli import main
from yeto.learner.model.stop_tokens import generation_config
from yeto.learner.options import parse
from yeto.learner.ranks import Ranks
from yeto.tasks.causal_lm.task import CausalLM
from yeto.text.sample import Encoder, TextOptions
from yeto.text.tokenizer import open_tokenizer

__all__ = ["handlers"]  # a fixture

TEXT = "Steps:\n\n1. the answer is in 2024 e\u0301"
ROW = {"messages": [{"role": "user", "content": "a"}, {"role": "assistant", "content": TEXT}]}


def served(model: Path, out: Path, *stops: int, chat: bool = True) -> Any:
    base = open_base(str(model), fetch_weights=True)
    out.mkdir()
    ServingFiles(base, load_tokenizer(base), stops, chat).write(out)
    return AutoTokenizer.from_pretrained(out)


def trained_ids(model: Path, row: dict[str, Any]) -> list[int]:
    row = row | {"kind": "chat" if "messages" in row else "text"}
    (result,) = Encoder(open_tokenizer(str(model)), TextOptions()).encode([row])
    return list(result.samples[0].ids)


def make_base_model(folder: Path) -> tuple[Path, int, int]:
    """A model that stops only at the end of a document; the ids of that and of a turn's end."""
    model = make_model(folder, "chatml")
    tokenizer = AutoTokenizer.from_pretrained(model)
    document, turn = tokenizer.convert_tokens_to_ids(["<|endoftext|>", "<|im_end|>"])
    edit(model / "tokenizer_config.json", eos_token="<|endoftext|>")
    edit(model / "config.json", eos_token_id=document)
    edit(model / "generation_config.json", eos_token_id=document, max_new_tokens=77)
    return model, document, turn


@pytest.mark.parametrize("name", ["GPT2Tokenizer", "Qwen2Tokenizer", "GPTNeoXTokenizerFast"])
def test_a_class_with_other_rules_does_not_change_the_ids(name, tmp_path):
    model = make_model(tmp_path / "model", "chatml")
    backend = Tokenizer.from_file(str(model / "tokenizer.json"))
    backend.pre_tokenizer = pre_tokenizers.Sequence(
        [pre_tokenizers.Split("e", "isolated"), backend.pre_tokenizer]
    )
    backend.save(str(model / "tokenizer.json"))
    named = {f"{kind}_token": "<|endoftext|>" for kind in ("bos", "unk", "pad", "mask")}
    edit(model / "tokenizer_config.json", tokenizer_class=name, **named)
    wanted = backend.encode(TEXT).ids
    assert AutoTokenizer.from_pretrained(model).encode(TEXT) != wanted
    tokenizer = served(model, tmp_path / "out")
    assert tokenizer.encode(TEXT) == wanted and tokenizer.decode(wanted) == TEXT
    assert set(tokenizer(TEXT)) == {"input_ids", "attention_mask"}
    (tmp_path / "out/config.json").write_bytes((model / "config.json").read_bytes())
    assert AutoTokenizer.from_pretrained(tmp_path / "out").encode(TEXT) == wanted


def test_a_class_with_the_same_rules_stays(tmp_path):
    model = make_model(tmp_path / "model", "chatml")
    edit(model / "tokenizer_config.json", tokenizer_class="GPT2Tokenizer")
    assert type(served(model, tmp_path / "out")).__name__ == "GPT2Tokenizer"


def test_a_class_that_the_model_type_forces_is_reported(tmp_path, capsys):
    model = make_model(tmp_path / "model", "chatml")
    edit(model / "config.json", model_type="qwen2")
    assert served(model, tmp_path / "out").encode(TEXT) == trained_ids(model, {"text": TEXT})[:-1]
    assert "AutoTokenizer uses Qwen2Tokenizer" in capsys.readouterr().err


@pytest.mark.parametrize("in_file", [True, False], ids=["tokenizer.json", "add_bos_token"])
def test_the_bos_token_of_training_is_there_in_a_server(in_file, tmp_path):
    model = make_model(tmp_path / "model", "llama3")
    template = CHATML.replace("<|im_start|>", "<|start_header_id|>")
    (model / "chat_template.jinja").write_text(template.replace("<|im_end|>", "<|eot_id|>"))
    if not in_file:
        edit(model / "tokenizer.json", post_processor=None)
        edit(model / "tokenizer_config.json", add_bos_token=True)
    tokenizer = served(model, tmp_path / "out")
    wanted = trained_ids(model, ROW)
    assert wanted[0] == tokenizer.bos_token_id
    assert tokenizer.apply_chat_template(ROW["messages"])["input_ids"][: len(wanted)] == wanted
    assert tokenizer.encode(TEXT) == trained_ids(model, {"text": TEXT})[:-1]


def test_a_template_that_writes_the_eos_token_renders_as_in_training(tmp_path):
    model, document, turn = make_base_model(tmp_path / "model")
    (model / "chat_template.jinja").write_text("{{ eos_token }}" + CHATML)
    assert served(model, tmp_path / "out", turn).eos_token_id == document
    assert GenerationConfig.from_pretrained(tmp_path / "out").eos_token_id == [turn, document]


def test_a_model_without_a_generation_config_keeps_its_own_stop_token(tmp_path):
    model, document, turn = make_base_model(tmp_path / "model")
    (model / "generation_config.json").unlink()
    base = open_base(str(model), fetch_weights=True)
    assert generation_config(base, [turn])["eos_token_id"] == [turn, document]
    assert generation_config(base, [document])["eos_token_id"] == document


@pytest.mark.parametrize(("tuning", "folder"), [("lora", "adapter"), ("full", "model")])
def test_the_trained_stop_token_is_delivered_and_announced(tuning, folder, tmp_path, capsys):
    model, document, turn = make_base_model(tmp_path / "base")
    rows = write_rows(tmp_path / "rows.jsonl", [talk(f"q{i}", "a") for i in range(4)])
    line = flags(model, rows, tmp_path / "out", "--local-steps", "2", "--tuning", tuning)
    assert main([*line, "--check"]) == 0
    assert "answers end with <|im_end|>" in capsys.readouterr().out
    assert main(line) == 0
    assert "answers end with <|im_end|>" in capsys.readouterr().out
    result = tmp_path / "out" / folder
    generation = GenerationConfig.from_pretrained(result)
    assert generation.eos_token_id == [turn, document] and generation.max_new_tokens == 77
    assert AutoTokenizer.from_pretrained(result).eos_token_id == turn
    # `yeto export` takes its files from `save_config`.
    options, exported = parse(line), tmp_path / "exported"
    exported.mkdir()
    assert CausalLM(options, CausalLM.fetch(options), Ranks()).save_config(exported)
    for name in ("generation_config.json", "tokenizer_config.json"):
        assert (exported / name).read_bytes() == (result / name).read_bytes()


def test_plain_text_does_not_change_the_stop_token(tmp_path, capsys):
    model, document, _ = make_base_model(tmp_path / "base")
    rows = tmp_path / "rows.jsonl"
    rows.write_text('{"text": "some text"}\n{"text": "more text"}\n')
    assert main(flags(model, rows, tmp_path / "out", "--local-steps", "1")) == 0
    assert "answers end with" not in capsys.readouterr().out
    assert GenerationConfig.from_pretrained(tmp_path / "out/adapter").eos_token_id == document
    assert AutoTokenizer.from_pretrained(tmp_path / "out/adapter").eos_token_id == document
