# SPDX-License-Identifier: Apache-2.0
"""Goal: the learner gets the same token cache as `yeto data build`, or its refusal."""

import json
from pathlib import Path
from typing import Any

import pytest
from shared.models.chat_fixtures import make_tokenizer, talk, write_rows

from yeto._core import data
from yeto.text.selftest import TALKS


@pytest.fixture
def recipe(tmp_path: Path) -> dict[str, Any]:
    make_tokenizer("llama3").save_pretrained(tmp_path / "model")
    rows = write_rows(tmp_path / "rows.jsonl", [talk(f"{i}?", f"{i}!") for i in range(9)])
    return {
        "model": str(tmp_path / "model"),
        "data": [str(rows)],
        "cache_dir": str(tmp_path / "cache"),
        "val_rows": 2,
        "chat_template": None,
    }


def test_a_recipe_becomes_a_cache_once(recipe: dict[str, Any]) -> None:
    path = data.build(recipe)
    cache = data.TokenCache(path)
    assert cache.rows == 9 and cache.targets > 0
    assert cache.place(3).endswith("rows.jsonl:4")
    found = json.loads(data.summary({**recipe, "stream_workers": 2}))
    assert found["cache"] == path and found["found"] and found["heldout_rows"] == 2


def test_special_tokens_in_a_row_of_ids_stay(recipe: dict[str, Any], tmp_path: Path) -> None:
    tokenizer = make_tokenizer("qwen")
    tokenizer.save_pretrained(tmp_path / "qwen")
    ids = tokenizer('<tool_call>\n{"name": "f"}\n</tool_call><|im_end|>')["input_ids"]
    row = {"input_ids": ids, "labels": [-100, *ids[1:]]}
    (tmp_path / "ids.jsonl").write_text(json.dumps(row) + "\n")
    flags = {"model": str(tmp_path / "qwen"), "data": [str(tmp_path / "ids.jsonl")], "val_rows": 0}
    kept, spans = data.TokenCache(data.build({**recipe, **flags})).row(0)
    assert kept.tolist() == ids and spans == [(1, len(ids), 1.0)]


def test_only_affected_rows_cause_warnings_and_fail_a_strict_check(recipe):
    recipe = {**recipe, "val_rows": 0}
    assert json.loads(data.summary({**recipe, "strict": True}))["warnings"] == []
    thought = [*talk("q"), {"role": "assistant", "content": "a", "reasoning_content": "r"}]
    write_rows(Path(recipe["data"][0]), [talk("q", "a"), thought, talk("<|eot_id|>", "a")])
    omitted, spelled = json.loads(data.summary(recipe))["warnings"]
    assert omitted.startswith("1 row kept") and "rows.jsonl:2: " in omitted
    assert "<|eot_id|>" in spelled and "rows.jsonl:3: " in spelled
    with pytest.raises(data.DataError, match="0 rows dropped and 2 noted"):
        data.build({**recipe, "strict": True})
    allowed = {"strict": True, "allow_special_tokens": True, "reasoning": "strip"}
    assert json.loads(data.summary(recipe | allowed))["warnings"] == []


def test_earlier_reasoning_is_trained_and_passes_a_strict_check(recipe, tmp_path):
    make_tokenizer("qwen").save_pretrained(tmp_path / "qwen")
    write_rows(Path(recipe["data"][0]), [TALKS["reasoning"]])
    flags = {"model": str(tmp_path / "qwen"), "val_rows": 0, "strict": True}
    for more in ({}, {"reasoning": "keep"}):
        summary = json.loads(data.summary(recipe | flags | more))
        assert not summary["rules"] and not summary["warnings"]


def test_the_cache_names_the_trained_tokens_that_end_generation(recipe, tmp_path):
    tokenizer = make_tokenizer("oss")
    tokenizer.save_pretrained(tmp_path / "oss")
    write_rows(Path(recipe["data"][0]), [talk(*"abcdef")])
    cache = data.TokenCache(data.build({**recipe, "model": str(tmp_path / "oss"), "val_rows": 0}))
    meta = json.loads(cache.meta)
    assert meta["trained_stop_ids"] == [tokenizer.convert_tokens_to_ids("<|return|>")]
    assert len(meta["stop_ids"]) == 2 and meta["chat_rows"] == 1


def test_another_tool_template_makes_another_cache(recipe):
    model = Path(recipe["model"])
    paths = {data.build(recipe)}
    (model / "additional_chat_templates").mkdir()
    for head in ("Tools: ", "Functions: "):
        source = head + (model / "chat_template.jinja").read_text()
        (model / "additional_chat_templates" / "tool_use.jinja").write_text(source)
        paths.add(data.build(recipe))
    assert len(paths) == 3


def test_refusals_are_data_errors(recipe: dict[str, Any]) -> None:
    with pytest.raises(data.DataError, match="--colour") as unknown:
        data.build({**recipe, "colour": "red"})
    assert unknown.value.exit_code == 64
    silent = [
        {"role": "user", "content": "a"},
        {"role": "assistant", "content": "b", "train": False},
    ]
    Path(recipe["data"][0]).write_text(json.dumps({"messages": silent}) + "\n")
    with pytest.raises(
        data.DataError, match="no token in the data contributes to the loss"
    ) as refused:
        data.build({**recipe, "val_rows": 0})
    assert (refused.value.code, refused.value.exit_code) == ("E_DATA", 65)


def test_a_prompt_is_tokenized_alone_except_in_stored_work_and_other_trainers(recipe):
    Path(recipe["data"][0]).write_text(json.dumps({"prompt": "Say: ", "completion": "this"}))
    recipe = {**recipe, "val_rows": 0}
    tokenizer = make_tokenizer("llama3")
    alone, together = tokenizer.encode("Say: "), tokenizer.encode("Say: this")
    assert together[: len(alone)] != alone
    for flags, start in [
        ({"strict": True}, alone),
        ({"accept_inputs": True}, together),
        ({"conventions": "trl"}, together),
    ]:
        summary = json.loads(data.summary(recipe | flags))
        assert data.TokenCache(summary["cache"]).row(0)[0].tolist()[: len(start)] == start
        assert bool(summary["warnings"]) == ("conventions" in flags)
    assert "rule prompt-boundary" in summary["warnings"][0]
