# SPDX-License-Identifier: Apache-2.0
"""Each file of a folder and each row of a table is read in its role, or named."""

import json
import random
import tempfile

import pytest
from shared.models.chat_fixtures import make_tokenizer

from yeto._core import data
from yeto.tasks.diffusion import tables


def folder_with(root, names):
    for name in names.split():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(json.dumps({"text": name}) + "\n")
    return root


def read(source, **flags):
    """The texts that RL reads, and its report."""
    with tempfile.TemporaryFile() as file:
        table = data.read_prompts({"model": "m", "data": [str(source)], **flags}, file.fileno())
        file.seek(0)
        rows = json.loads(b"[" + file.read().replace(b"][", b"],[") + b"]")
    return " ".join(row[2]["text"] for row in rows), table["report"]


@pytest.mark.parametrize(
    ("option", "chosen", "left_out", "refused"),
    [
        ("", "train.jsonl", "test.jsonl valid.jsonl README.md dataset_infos.json", ""),
        ("#split=valid", "valid.jsonl", "train.jsonl", ""),
        ("/*.jsonl#split=train", "train.jsonl", "test.jsonl", ""),
        ("", "contest.jsonl latest.jsonl", "", ""),
        ("", "data.jsonl", "Test.jsonl", ""),
        ("", "chats.jsonl", "chats_eval.jsonl dev_set.jsonl", ""),
        ("", "train_v2.jsonl", "final_test.jsonl", ""),
        ("", "train.jsonl", "test/a.jsonl dev.csv notes.md", ""),
        ("#split=x", "data/x-00000-of-00001.jsonl", "data/train-00000-of-00001.jsonl", ""),
        ("", "train/a.jsonl", "more.jsonl", "always"),
        ("", "train-01-of-02.jsonl", "more.jsonl", "always"),
        ("#split=train", "train/a.jsonl", "more.jsonl", "strict"),
        ("", "nutrition.jsonl strength_training.jsonl", "", ""),
        ("", "nutrition/a.jsonl strength_training/b.jsonl", "", ""),
        ("", "nutrition.jsonl strength_training.jsonl", "blood_testing.jsonl", "always"),
        ("", "chat_train/a.jsonl", "chat_test/b.jsonl more.jsonl", "always"),
        ("", "chat_train.jsonl", "chat_test.jsonl more.jsonl", "always"),
        ("", "my_training/a.jsonl", "test.jsonl", ""),
        ("", "a.jsonl", "b.xlsx", "always"),
        ("", "a.jsonl", "a.xlsx convert.py", "strict"),
        ("", "training/test.jsonl training/train.jsonl", "", "strict"),
        ("/*.jsonl", "test.jsonl train.jsonl", "", "strict"),
    ],
)
def test_a_folder_gives_one_split_and_names_the_rest(tmp_path, option, chosen, left_out, refused):
    source = f"{folder_with(tmp_path, f'{chosen} {left_out}')}{option}"
    texts, report = read(source, accept_inputs=True)
    assert texts == chosen and all(name in report for name in left_out.split())
    for flags, is_refused in ({}, refused == "always"), ({"strict": True}, bool(refused)):
        if is_refused:
            with pytest.raises(data.DataError, match="files"):
                read(source, **flags)
        else:
            assert read(source, **flags)[0] == chosen


def test_a_small_file_beside_the_splits_is_only_named(tmp_path):
    folder_with(tmp_path, "train.jsonl stats.json")
    (tmp_path / "train.jsonl").write_text('{"text": "a"}\n' * 100)
    assert "stats.json" in read(tmp_path)[1]


def test_documents_beside_text_files_are_no_descriptions(tmp_path):
    (folder_with(tmp_path, "README.md") / "a.txt").write_text("A document.")
    assert "README.md" in read(tmp_path)[1]
    with pytest.raises(data.DataError, match=r"would be left out: b\.md"):
        read(folder_with(tmp_path, "b.md"))


def test_a_clone_from_the_hub_keeps_its_splits_but_needs_one_config(tmp_path):
    folder_with(tmp_path, "main/train.jsonl raw/more.jsonl")
    card = "---\nconfigs:\n- config_name: main\n- config_name: hard\n---\n"
    (tmp_path / "README.md").write_text(card)
    assert read(tmp_path)[0] == "main/train.jsonl"
    with pytest.raises(data.DataError, match="configs in README.md"):
        read(folder_with(tmp_path, "hard/train.jsonl"))


def test_a_missing_split_is_named(tmp_path):
    folder_with(tmp_path, "train.jsonl test.jsonl")
    with pytest.raises(data.DataError, match="no split validation"):
        read(f"{tmp_path}#split=validation")


@pytest.mark.parametrize(
    ("names", "wanted"),
    [
        ("test valid", "test valid"),
        ("train valid", "valid"),
        ("more valid", "valid"),
        ("more strength_training", "more strength_training"),
    ],
)
def test_held_out_data_does_not_ask_for_a_train_split(names, wanted):
    files = [f"{name}.jsonl" for name in names.split()]
    chosen = data.choose_split(files, "", "", False, held_out=True)[1]
    assert chosen == [f"{name}.jsonl" for name in wanted.split()]


def test_a_node_that_gets_only_the_chosen_files_reads_them_all():
    rng, words = random.Random(0), ["train", "test", "val", "data", "x", "1_dev", "train-test"]
    words += ["my_training", "my_test", "blood_testing"]
    ends = [".csv", ".jpg", "-00000-of-00001.csv"]
    for _ in range(2000):
        names = sorted(
            {"/".join(rng.choices(words, k=rng.randint(1, 3))) + rng.choice(ends) for _ in range(4)}
        )
        how = rng.choice(["", "train", "test"]), "", rng.random() < 0.5
        how += (rng.random() < 0.3,)  # Held out.
        try:
            _, chosen, others, unassigned = data.choose_split(names, *how)
        except data.DataError:
            continue
        assert sorted(chosen + others + unassigned) == names
        assert data.choose_split(chosen, *how)[1] == chosen


def test_what_a_picture_shows_is_not_a_split():
    names = ["10_toy train/a.jpg", "5_cat/test.jpg", "5_cat/test.txt", "caf\udce9.png"]
    assert tables.choose_split(names, None, "") == tables.Split("", names, [], [])
    found = tables.choose_split(["metadata.csv", "test/a.jpg", "train/b.jpg"], None, "")
    assert found == tables.Split("train", ["train/b.jpg"], ["test/a.jpg"], ["metadata.csv"])


def test_a_table_of_images_may_have_a_title_and_broken_rows(tmp_path):
    path, notes = tmp_path / "metadata.csv", []
    path.write_text("My photos\n\nFile Name;caption\na.jpg;café, red\nb;c;d\ne.jpg;007\n", "utf-16")
    rows = dict(tables.read_table(path, ["file_name", "caption"], notes))
    assert rows[4] == {"file_name": "a.jpg", "caption": "café, red"} and rows[6]["caption"] == "007"
    assert "has 3 cells" in rows[5] and "the header is on line 3" in notes[0]


def test_the_check_says_how_files_and_answers_are_read(tmp_path):
    tokenizer = make_tokenizer("chatml")
    tokenizer.save_pretrained(tmp_path / "model")
    folder = folder_with(tmp_path / "rows", "test.jsonl")
    rows = [
        {"prompt": "Who?", "completion": {"b": 1.0, "a": ['"é']}},
        {"prompt": "", "completion": "x"},
    ]
    (folder / "train.jsonl").write_text("\n".join(map(json.dumps, rows)))
    recipe = {"model": tmp_path / "model", "data": folder, "cache_dir": tmp_path / "cache"}
    warnings = "\n".join(json.loads(data.summary(recipe))["warnings"])
    for text in ("left out: test.jsonl", "empty-prompt", "json-answer"):
        assert text in warnings
    ids, _ = data.TokenCache(data.build(recipe | {"data_format": "alpaca"})).row(0)
    assert 'assistant\n{"b":1.0,"a":["\\"é"]}<|im_end|>' in tokenizer.decode(ids)
