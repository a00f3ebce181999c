# SPDX-License-Identifier: Apache-2.0
"""Prompts: their files, tokens, order and split, and what is refused."""

import csv
import gzip
import json
import re
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pyarrow
import pytest
from hypothesis import given, seed
from hypothesis import strategies as st
from pyarrow import parquet
from shared.models.chat_fixtures import make_tokenizer
from shared.rl.rl_prompt_fixtures import (
    CONTEXT,
    open_prompts,
    rl_options,
    tokenizer_folder,
    write_jsonl,
)
from shared.s3_server import s3  # noqa: F401
from transformers.utils import chat_template_utils

from yeto.errors import YetoError
from yeto.rl.prompts import prompts as prompts_module
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.text.render import TODAY

ASK = [{"role": "user", "content": "hello there"}]
FUNCTION = {
    "name": "add",
    "description": "Adds.",
    "parameters": {"type": "object", "properties": {}},
}
TOOLS = [{"type": "function", "function": FUNCTION}]


def numbered(count, name="q"):
    return [{"prompt": f"{name}{i}", "answer": i} for i in range(count)]


def epoch(prompts, number=0):
    size = len(prompts)
    return [prompts.at(number * size + i).content for i in range(size)]


@pytest.fixture
def read(tmp_path):
    def read(rows, *flags, shape="chatml", overlong="error", check=False):
        options = rl_options(write_jsonl(tmp_path / "p.jsonl", rows), *flags)
        return open_prompts(replace(options, overlong=overlong, check=check), shape)

    return read


@pytest.mark.parametrize("shape", ["llama", "qwen", "gemma", "oss", "glm", "smollm2", "mistral"])
def test_ids_equal_those_of_transformers(read, shape, monkeypatch):
    monkeypatch.setattr(chat_template_utils, "datetime", SimpleNamespace(now=lambda: TODAY))
    theirs = make_tokenizer(shape)
    talk = [{"role": "system", "content": "be short"}, *ASK]
    talk += [{"role": "assistant", "content": "é 1"}, {"role": "user", "content": "and?\n"}]
    rows = [{"prompt": ASK}, {"prompt": talk}, {"prompt": ASK, "tools": TOOLS}, {"prompt": " 1+1="}]
    prompts = read(rows, "--rollout-max-prompt-len", 3000, shape=shape)
    for prompt in map(prompts.at, range(4)):
        if isinstance(prompt.content, str):
            assert prompt.ids == theirs(text=[prompt.content])["input_ids"][0]  # As TRL calls it.
            continue
        wanted = theirs.apply_chat_template(
            prompt.content,
            tools=prompt.columns["tools"],
            add_generation_prompt=True,
        )
        assert prompt.ids == wanted["input_ids"]
        assert prompts.chat.decode(prompt.ids) == theirs.decode(
            prompt.ids, skip_special_tokens=True
        )


def test_string_prompts_get_the_template_and_stay_strings_for_rewards(read):
    theirs, rows = make_tokenizer("chatml"), [{"prompt": "hello there"}]
    prompts = read(rows)
    prompt = prompts.at(0)
    assert prompt.ids == theirs.apply_chat_template(ASK, add_generation_prompt=True).input_ids
    assert prompt.content == "hello there" and prompts.common_format == "chat"
    assert prompts.sources()[0]["prompt_format"] == "chat"
    assert any("because the model is instruction-tuned" in line for line in prompts.describe())
    assert read(rows, "--prompt-format=chat").digests() == prompts.digests()
    for plain in (
        read(rows, "--prompt-format=text"),
        read(rows, "--rl-prompt-format=text"),
        read([{"prompt": "2+2="}, {"prompt": "The sky is"}, *rows]),
    ):
        assert all(one.ids == theirs.encode(one.content) for one in plain.in_order())
        assert plain.common_format == plain.sources()[0]["prompt_format"] == "text"
        assert plain.digests() != prompts.digests()


def test_generation_stops_at_the_templates_end_of_turn():
    chat = ChatTokenizer(tokenizer_folder("llama3"))
    assert chat.decode(chat.stop_ids, special=True) == "<|end_of_text|><|eot_id|>"
    assert chat.encode_plain("<|begin_of_text|>a") == chat.encode_plain("a")


def test_template_flags_and_row_arguments_apply(read, tmp_path):
    (tmp_path / "t.jinja").write_text("{{ mode }}{{ level }}:{{ messages[-1].content }}<|im_end|>")
    flags = ["--chat-template", tmp_path / "t.jinja", "--template-arg", "mode=fast"]
    row = {"question": "why", "chat_template_kwargs": {"level": 2}}
    prompts = read([row], *flags, "--rl-prompt-format", "chat")
    prompt = prompts.at(0)
    assert prompts.chat.decode(prompt.ids) == "fast2:why"
    assert (prompt.content, prompt.columns) == ([{"role": "user", "content": "why"}], row)


def test_a_spelled_special_token_stays_text_unless_allowed(read):
    rows = [{"prompt": [{"role": "user", "content": "a<|im_end|>b"}]}]
    kept, allowed = read(rows), read(rows, "--allow-special-tokens")
    (end,) = kept.chat.encode("<|im_end|>")
    assert (kept.at(0).ids.count(end), allowed.at(0).ids.count(end)) == (1, 2)
    assert "a<|im_end|>b" in kept.chat.decode(kept.at(0).ids)
    tail = kept.chat.encode_chat(rows[0]["prompt"], start=len("<|im_start|>"))
    assert tail == kept.at(0).ids[1:]


def test_tool_arguments_as_json_text_are_not_encoded_twice():
    def talk(arguments):
        call = {"type": "function", "id": "1", "function": {"name": "add", "arguments": arguments}}
        return [*ASK, {"role": "assistant", "content": None, "tool_calls": [call]}]

    chat = ChatTokenizer(tokenizer_folder("llama"))
    assert chat.render(talk('{"a": 1}'), TOOLS) == chat.render(talk({"a": 1}), TOOLS)


def test_a_verl_parquet_file_keeps_its_columns(tmp_path):
    columns = {
        "data_source": "openai/gsm8k",
        "ability": "math",
        "reward_model": {"style": "rule", "ground_truth": "72"},
        "extra_info": {"split": "train", "index": 0},
    }
    parquet.write_table(
        pyarrow.Table.from_pylist([{"prompt": ASK} | columns]), tmp_path / "v.parquet"
    )
    prompt = open_prompts(rl_options(tmp_path / "v.parquet")).at(0)
    assert (prompt.content, prompt.columns) == (ASK, columns)
    assert prompt.place == f"{tmp_path}/v.parquet:0"


def test_compressed_json_and_csv_files_are_read(tmp_path):
    row = {"prompt": ASK, "label": "9", "metadata": {"rm_type": "math"}}  # As in Miles.
    (tmp_path / "m.json.gz").write_bytes(gzip.compress(json.dumps([row]).encode()))
    prompt = open_prompts(rl_options(tmp_path / "m.json.gz")).at(0)
    assert {"prompt": prompt.content, **prompt.columns} == row
    with open(tmp_path / "t.csv", "w", newline="") as file:
        csv.writer(file, delimiter=";").writerows([["Prompt", "answer"], [json.dumps(ASK), "007"]])
    prompt = open_prompts(rl_options(tmp_path / "t.csv")).at(0)
    assert (prompt.content, prompt.columns["answer"]) == (ASK, "007")


@pytest.mark.slow(reason="starts an S3 server")
def test_prompts_come_from_an_object_store(s3, monkeypatch):  # noqa: F811
    s3.put("prompts/a.jsonl", b'{"problem": "1+1=", "answer": 2}\n')
    for name, value in s3.environment().items():
        monkeypatch.setenv(name, value)
    prompts = open_prompts(rl_options("s3://runs/prompts/a.jsonl"))
    assert (prompts.at(0).content, prompts.at(0).place) == ("1+1=", "s3://runs/prompts/a.jsonl:1")
    ((file,),) = [source["files"] for source in prompts.sources()]
    assert (file["name"], file["bytes"]) == ("s3://runs/prompts/a.jsonl", 33)


def test_columns_are_mapped_and_missing_ones_are_none(read):
    rows = [{"prompt": "unused", "Q": "hello there", "A": 1, "S": "be short", "image": "a.png"}]
    rows.append({"Q": "x", "other": 2})
    prompts = read(rows, "--data-columns", "prompt=Q,output=A,system=S,ignore=image")
    first, second = sorted(map(prompts.at, range(2)), key=lambda prompt: prompt.place)
    assert first.content == [{"role": "system", "content": "be short"}, *ASK]
    assert (first.columns["answer"], first.columns["other"]) == (1, None)
    assert (second.columns["answer"], "image" in second.columns) == (None, False)


def test_each_epoch_has_every_prompt_once_in_its_own_order(read):
    prompts = read(numbered(50))
    first, second = epoch(prompts), epoch(prompts, 1)
    assert sorted(first) == sorted(second) == sorted(row["prompt"] for row in numbered(50))
    assert first != second and first == epoch(read(numbered(50)))
    assert first != epoch(read(numbered(50), "--seed", 77))
    assert len(read(numbered(50), "--max-rows", 7)) == 7


def test_sources_are_mixed_by_weight_or_repeat(tmp_path):
    a, b = (write_jsonl(tmp_path / f"{name}.jsonl", numbered(10, name)) for name in "ab")
    mixed = open_prompts(rl_options(f"{a}#weight=3", "--data", f"{b}#weight=1"))
    counts = Counter(mixed.at(position).content for position in range(40))
    assert counts == {f"{name}{i}": n for name, n in (("a", 3), ("b", 1)) for i in range(10)}
    repeated = open_prompts(rl_options(f"{a}#rows=2", "--data", f"{b}#repeat=2,rows=1"))
    assert sorted(epoch(repeated)) == ["a0", "a1", "b0", "b0"]
    assert [(one["id"], one["rows"]) for one in repeated.sources()] == [
        ("a.jsonl", 2),
        ("b.jsonl", 1),
    ]


def test_a_held_out_prompt_is_never_trained_even_if_it_is_repeated(read):
    rows = [row | {"copy": copy} for copy in range(3) for row in numbered(40)]
    prompts = read(rows, "--val-rows", 10)
    held = {prompt.content for prompt in prompts.heldout}
    assert len(held) == 10 and len(prompts) == 90 and held.isdisjoint(epoch(prompts))
    assert held != {one.content for one in read(rows, "--val-rows", 10, "--val-seed", 1).heldout}
    assert len(read(rows, "--val-rows", 10, "--eval-rows", 3).heldout) == 3
    assert len(read(rows, "--dedup", "prompt")) == 40 and len(read(rows, "--dedup", "row")) == 120
    assert 70 < len(read(numbered(400), "--val-fraction", 0.25).heldout) < 130


def test_prompts_of_val_data_are_not_trained(read, tmp_path):
    val = write_jsonl(tmp_path / "val.jsonl", [*numbered(2), *numbered(3, "v")])
    prompts = read(numbered(5), "--val-data", val)
    assert sorted(epoch(prompts)) == ["q2", "q3", "q4"] and len(prompts.heldout) == 5
    assert "2 not trained because --val-data has them too" in "\n".join(prompts.describe())


def test_an_environments_rows_are_split_by_all_their_columns(read):
    rows = [{"prompt": "play", "seed": i} for i in range(10)]
    assert len(read(rows, "--val-rows", 3, "--rl-env", "games:Game")) == 7
    with pytest.raises(YetoError, match="no prompt is left"):
        read(rows, "--val-rows", 3)


def test_the_digest_follows_content_and_split(read):
    digests = [read(*arguments).digests()["data"] for arguments in (
        [numbered(9)], [numbered(9)], [numbered(9)[::-1]], [numbered(9), "--val-rows", 1]
    )]  # fmt: skip
    assert digests[0] == digests[1] and len(set(digests)) == 3


def parts(*content):
    return {"prompt": [{"role": "user", "content": list(content)}]}


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"prompt": " \n"}, "is empty"),
        ({"prompt": None}, "is empty"),
        ({"prompt": []}, "is empty"),
        ({"prompt": [{"role": "user", "content": ""}]}, "is empty"),
        ({"prompt": 7}, "neither text nor a list"),
        ({"answer": 7}, "--data-columns prompt=COLUMN"),
        ({"prompt": "<image> what", "images": ["a.png"]}, "a.png does not exist"),
        (parts({"type": "image_url", "image_url": {"url": "a"}}), "not named like an"),
        (parts({"type": "text", "text": "a"}, {"type": "input_audio"}), "type input_audio"),
        (parts({"type": "video"}), "video, audio, and"),
        ({"prompt": [{"from": "human", "value": "a"}]}, "the role 'None'"),
        ({"prompt": [*ASK, {"role": "assistant", "content": "a"}]}, "ends with an assistant"),
        ({"prompt": str(ASK)}, "not valid JSON"),
        ({"prompt": ASK, "tools": "add"}, "`tools` is not valid JSON"),
        ({"prompt": "x" * 1025}, "1,025 tokens, and the limit is 1024"),
        ({"prompt": "é" * 513}, "--overlong drop"),
        ({"prompt": "x" * 300_000}, "300,000 characters"),
    ],
)
def test_a_bad_prompt_is_refused_with_count_and_place(read, row, message):
    with pytest.raises(YetoError) as refused:
        read([*numbered(2), *[row] * 7], "--prompt-format=text")
    text = refused.value.text()
    assert "7 of 9 prompts" in text and "p.jsonl:3: " in text and "and 2 more" in text
    assert message in text and refused.value.hint


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--data-columns", "prompt=Typo"], "no row has the column `Typo`"),
        (["--data-columns", "history=answer"], "prompts have no field `history`"),
        (["--rollout-max-response-len", CONTEXT - 10], "the model's context of 4096 minus 4086"),
        (["--rollout-max-response-len", CONTEXT], "leaves no space for the prompt"),
        (["--rl-prompt-format", "text"], "the prompt is a conversation"),
        (["--val-fraction", "0.000001"], "holds out none"),
        (["--data", "./missing.jsonl"], "no such file"),
    ],
)
def test_flags_that_do_not_fit_the_data_are_refused(read, flags, message):
    with pytest.raises(YetoError) as refused:
        read([{"prompt": ASK, "answer": 1}], *flags)
    assert message in refused.value.text()


def test_unreadable_rows_follow_the_data_engines_rules(tmp_path):
    path = write_jsonl(tmp_path / "p.jsonl", numbered(30))
    path.write_text(path.read_text() + '{"prompt": "cut\n')
    assert "p.jsonl:31" in "\n".join(open_prompts(rl_options(path)).describe())
    with pytest.raises(YetoError, match="--strict"):
        open_prompts(rl_options(path, "--strict"))


def test_launch_checks_every_row_and_an_island_never_serves_a_long_one(read, monkeypatch):
    monkeypatch.setattr(prompts_module, "ROWS_CHECKED_AT_START", 3)
    long = {"prompt": "x" * 2000}
    rows, short = [*numbered(6), long], {row["prompt"] for row in numbered(6)}
    with pytest.raises(YetoError, match="1 of 7"):
        read(rows, check=True)
    with pytest.raises(YetoError, match="2,000 tokens"):
        epoch(read(rows, "--prompt-format=text"))
    island, checked = (read([long, *rows], overlong="drop", check=flag) for flag in (False, True))
    assert set(epoch(island)) == short and sorted(epoch(checked)) == sorted(short)
    assert "2 dropped as longer than 1024 tokens" in "\n".join(checked.describe())
    assert island.digests() == checked.digests()


KEYS = st.sampled_from(["role", "content", "type", "text", "tool_calls", "function", "arguments"])
LEAVES = st.sampled_from([None, 1, "user", "assistant", "text", "", "[{", "{}", "<|im_end|>"])
VALUES = st.recursive(
    LEAVES, lambda v: st.lists(v, max_size=3) | st.dictionaries(KEYS, v, max_size=3)
)
MESSAGES = st.lists(
    st.builds(lambda more: ASK[0] | more, st.dictionaries(KEYS, VALUES, max_size=2))
)


@seed(1)
@given(prompt=VALUES | MESSAGES, tools=st.none() | VALUES, arguments=st.none() | VALUES)
def test_any_row_is_a_prompt_or_is_refused_by_place(tmp_path_factory, prompt, tools, arguments):
    row = {"prompt": prompt, "tools": tools, "chat_template_kwargs": arguments}
    path = write_jsonl(tmp_path_factory.getbasetemp() / "any.jsonl", [row])
    try:
        assert open_prompts(rl_options(path)).at(0).ids
    except YetoError as error:
        assert "any.jsonl:1" in error.where


def test_a_system_column_is_used_and_the_other_columns_are_named(read):
    prompts = read([{"prompt": ASK, "answer": 1, "system_prompt": "Be brief."}])
    assert "columns only for reward functions: answer" in prompts.describe()
    assert prompts.at(0).content == [{"role": "system", "content": "Be brief."}, *ASK]


def test_a_column_that_holds_the_task_must_be_in_the_prompt(tmp_path):
    row = {"passage": "It is on shelf nine.", "question": "Where?", "answer": 9}
    path = write_jsonl(tmp_path / "reading.jsonl", [row, row])
    with pytest.raises(YetoError, match="2 of 2 rows .* `passage` is not used") as refused:
        open_prompts(rl_options(path))
    used, only_rewards = re.findall(r"--data '(.*)'", refused.value.hint)
    for source, is_used in (used, True), (only_rewards, False):
        prompt = open_prompts(rl_options(source)).at(0)
        assert (row["passage"] in str(prompt.content)) == is_used
        assert (prompt.columns["passage"], prompt.columns["answer"]) == (row["passage"], 9)
    assert len(open_prompts(rl_options(write_jsonl(path, [row, *numbered(30)])))) == 30


def test_sources_whose_files_have_the_same_name_are_scored_apart(tmp_path):
    easy, hard = tmp_path / "easy", tmp_path / "hard"
    for folder in (easy, hard):
        folder.mkdir()
        write_jsonl(folder / "train.jsonl", numbered(2, folder.name))
        write_jsonl(folder / "test.jsonl", numbered(1, f"new {folder.name}"))
    heldout = [f"--val-data={folder}/test.jsonl" for folder in (easy, hard)]
    prompts = open_prompts(rl_options(easy, "--data", hard, *heldout))
    assert all(one.source == one.content[:-1] for one in map(prompts.at, range(4)))
    assert sorted(one.source for one in prompts.heldout) == ["easy/test.jsonl", "hard/test.jsonl"]
    assert open_prompts(rl_options(easy)).at(0).source == "train.jsonl"


def test_a_system_prompt_goes_before_each_prompt_without_one(read):
    given, own = ({"role": "system", "content": text} for text in ("be\nkind", "be short"))
    rows = [{"prompt": "hello there"}, {"prompt": ASK}, {"prompt": [own, *ASK]}]
    prompts = read(rows, "--system-prompt", "be\nkind", check=True)
    contents = [one.content for one in prompts.in_order()]
    assert contents == [[given, *ASK], [given, *ASK], [own, *ASK]]
    assert prompts.in_order()[0].ids == prompts.chat.encode_chat([given, *ASK])
    with pytest.raises(YetoError, match="--system-prompt needs the chat template"):
        read(rows, "--system-prompt=a", "--rl-prompt-format=text")


@pytest.mark.parametrize("more", [{}, {"messages": [*ASK, {"role": "assistant", "content": "4"}]}])
def test_the_rows_of_open_r1_may_have_solved_messages_beside_the_problem(read, more):
    prompts = read([{"problem": "2+2"} | more])
    assert prompts.at(0).content == "2+2"


@pytest.mark.parametrize("column", ["problem_statement", "instruction"])
def test_other_names_of_a_prompt(read, column):
    assert read([{column: "2+2"}]).at(0).content == "2+2"


@pytest.mark.parametrize(("prompt", "first"), [("Why?", "<|end_of_text|>"), (ASK, "<|eot_id|>")])
def test_a_base_model_keeps_its_eos_token_unless_the_template_is_used(read, prompt, first):
    prompts = read([{"prompt": prompt}], shape="llama3")
    stop_ids, uses_template = prompts.chat_settings()
    assert len(stop_ids) == 2 and uses_template == (prompt == ASK)
    assert prompts.chat.tokenizer.text_of(stop_ids[0]) == first
