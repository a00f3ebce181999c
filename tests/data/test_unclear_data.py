# SPDX-License-Identifier: Apache-2.0
"""Data of which a guess would leave much out is refused, and the printed flags do what they say."""

import json
import re
import shlex

import pytest
from shared.data.data_command import data, marked
from shared.models.chat_fixtures import talk

__all__ = ["data"]  # a fixture

PASSAGE = "The parcel is on shelf nine of the store."


def offered_flags(data, *flags):
    """The flags of each reading that the refusal offers."""
    refused = data("check", *flags)
    assert refused.returncode == 65, refused.stdout + refused.stderr
    return [shlex.split(found) for found in re.findall(r"pass (--.*)", refused.stderr)]


def with_flags(source, flags):
    return flags if "--data" in flags else ["--data", source, *flags]


def chats(count, word="q"):
    return [{"messages": talk(f"{word}{i}?", "yes")} for i in range(count)]


@pytest.mark.parametrize(
    ("mode", "row", "task"),
    [
        ("sft", {"passage": PASSAGE, "question": "Where?", "answer": "nine"}, PASSAGE),
        (
            "sft",
            {"question": "Where?", "choices": ["one", "nine"], "answer": "9"},
            "?\n\none\nnine",
        ),
        ("sft", {"Prompt": "Where?", "A": "one", "B": "two", "Completion": "B"}, "one\n\ntwo"),
        ("sft", {"text": "Where?", "summary": PASSAGE}, PASSAGE),
        ("dpo", {"a, b": PASSAGE, "prompt": "Where?", "chosen": "9", "rejected": "1"}, PASSAGE),
    ],
)
def test_a_column_that_may_hold_the_task_is_used_or_left_out(data, mode, row, task):
    common = "--model", data.model("qwen"), "--training-mode", mode
    rows = data.rows(row, row, row)
    use, ignore = offered_flags(data, *common, "--data", rows)
    for flags, is_used in (use, True), (ignore, False):
        first = data.json("preview", *common, *with_flags(rows, flags))["rows"][0]
        text = "".join(piece["text"] for piece in first["pieces"])
        assert "Where?" in text and (task in text) == is_used, flags
        assert marked(first)


def test_a_few_misspelled_switches_are_skipped_and_more_are_refused(data):
    bad = {"messages": talk("q?", "wrong")}
    bad["messages"][1]["wieght"] = 0
    model = "--model", data.model("qwen")
    checked = data("check", *model, "--data", data.rows(*chats(38), bad, bad)).stdout
    assert "2 rows dropped by rule unused-field" in checked and "38 of 40 rows" in checked
    # The share is that of each source, so other data does not hide these rows.
    sources = "--data", data.rows(*chats(100)), "--data", data.rows(bad, bad, name="bad.jsonl")
    use, _ = offered_flags(data, *model, *sources)
    assert use == ["--data-columns", "train=wieght"]
    refused = data("check", *model, "--data", data.rows(*chats(6), bad, bad), *use)
    assert "raise --max-dropped to 25 " in refused.stderr


@pytest.mark.parametrize("lost", [{}, {"prompt": None}])
def test_a_pair_that_has_lost_its_prompt_is_skipped(data, lost):
    pair = {"chosen": "It is Paris.", "rejected": "It is Rome."}
    rows = data.rows(pair | {"prompt": "Where?"}, pair | {"prompt": "Which?"}, pair | lost)
    checked = data("check", "--model", data.model("qwen"), "--training-mode=dpo", "--data", rows)
    assert "the pair has no prompt" in checked.stdout and "2 of 3 rows" in checked.stdout


@pytest.mark.parametrize(
    ("files", "all_rows", "train_rows"),
    [
        ({"cooking": 4, "web_dev": 20, "unit_testing": 20}, 44, 4),
        ({"train": 4, "new_tickets": 40}, 44, 4),
        ({"train": 4, "test": 3, "web_dev": 40}, 44, 4),
    ],
)
def test_files_are_not_left_out_by_a_guess(data, files, all_rows, train_rows):
    (data.folder / "my rows").mkdir()
    for name, count in files.items():
        data.rows(*chats(count, name), name=f"my rows/{name}.jsonl")
    model = "--model", data.model("qwen")
    readings = offered_flags(data, *model, "--data", "my rows")
    counts = [data.json("check", *model, *flags)["rows_read"] for flags in readings]
    assert counts == [all_rows, train_rows]
    assert data.json("check", *model, "--data", "my rows", "--accept-inputs")["rows_read"] == 4


def test_long_rows_are_not_left_out_unless_the_user_says_so(data):
    model = data.model("qwen")
    (model / "config.json").write_text(json.dumps({"max_position_embeddings": 2048}))
    rows = data.rows(*chats(2), *[{"messages": talk("q?", "word " * 900)}] * 6)
    common = "--model", model, "--data", rows
    drop, truncate = offered_flags(data, *common)
    assert data.json("check", *common, *drop)["at_seq_len"]["samples"] == 2
    assert data.json("check", *common, *truncate)["at_seq_len"]["samples"] == 8


@pytest.mark.parametrize(("others", "code"), [(30, 0), (15, 65)])
def test_one_long_row_is_skipped_unless_it_has_a_tenth_of_the_targets(data, others, code):
    model = data.model("qwen")
    (model / "config.json").write_text(json.dumps({"max_position_embeddings": 2048}))
    rows = [{"messages": talk("q?", "x" * size)} for size in [2500] + [1000] * others]
    assert data("check", "--model", model, "--data", data.rows(*rows)).returncode == code


def test_reasoning_that_the_template_omits_is_not_lost_unasked(data):
    row = {"question": "Where?", "reasoning": "It was moved.", "answer": "nine"}
    common = "--model", data.model("llama"), "--data", data.rows(row)
    (strip,) = offered_flags(data, *common)
    assert strip == ["--reasoning", "strip"]
    assert data.json("check", *common, *strip)["rules"] == []
