# SPDX-License-Identifier: Apache-2.0
"""Goal: the learner gets the same token cache as `yeto data build`, or its refusal."""

import json
from pathlib import Path
from typing import Any

import pytest
from chat_fixtures import make_tokenizer, talk, write_rows

from yeto._core import data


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


def test_a_summary_names_the_flags_that_decide_about_turns(
    recipe: dict[str, Any], tmp_path: Path
) -> None:
    make_tokenizer("qwen").save_pretrained(tmp_path / "qwen")
    recipe = {**recipe, "model": str(tmp_path / "qwen")}
    (warning,) = (w for w in json.loads(data.summary(recipe))["warnings"] if "inference" in w)
    assert warning.startswith("9 turns") and "--reasoning" in warning
    assert "--template-arg enable_thinking=false" in warning
    told = json.loads(data.summary({**recipe, "template_arg": ["enable_thinking=false"]}))
    assert not any("inference" in w for w in told["warnings"])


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
