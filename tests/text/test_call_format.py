# SPDX-License-Identifier: Apache-2.0
"""Agent logs train with every template, and the result renders them as training did."""

import json

import pytest
from shared.data.encoders import (
    ALL,
    all_turns,
    chat,
    decoded,
    encoder,
    one,
    text_tokenizer,
    turns,
    without_call_format,
)
from shared.models.chat_fixtures import make_tokenizer, talk

from yeto._core import data
from yeto.text._call_format import inner_template
from yeto.text.sample import Encoder, TextOptions
from yeto.text.selftest import TALKS, TOOLS

WITHOUT_CALLS = ["chatml", "chatml-tag", "gemma", "llama3", "qwen3", "smollm2", "strict"]


def says(role, content):
    return {"role": role, "content": content}


def calls(content, *places):
    made = [{"name": "distance", "arguments": {"place": p}, "id": f"call_{p}"} for p in places]
    return {"role": "assistant", "content": content, "tool_calls": made}


def result(place):
    return {"role": "tool", "content": f"far to {place}", "tool_call_id": f"call_{place}"}


LOG = [
    says("system", "Be brief."),
    says("developer", "Ask first."),
    says("user", "The rules."),
    says("user", "How far?"),
    says("assistant", "One moment."),
    calls("", "Bonn", "Köln"),
    result("Köln"),
    result("Bonn"),
    says("user", "Hurry."),
    says("assistant", "Two miles."),
    says("system", "It is late."),
    says("user", "And back?"),
    calls("", "Ulm"),
    result("Ulm"),
    says("assistant", "Four in all."),
]


def as_clients_send(message):
    if "tool_calls" not in message:
        return message
    made = [
        {"function": {"name": c["name"], "arguments": json.dumps(c["arguments"])}, "id": c["id"]}
        for c in message["tool_calls"]
    ]
    return message | {"content": message["content"] or None, "tool_calls": made}


def test_calls_stand_within_the_turn_markers_of_the_template():
    made = encoder("smollm2")
    sample = one(made, TALKS["two tools at once"])
    assert turns(made, sample) == [
        '<tool_call>\n{"name": "distance", "arguments": {"place": "harbour"}}\n</tool_call>\n'
        '<tool_call>\n{"name": "weather", "arguments": {"place": "river"}}\n</tool_call><|im_end|>',
        "Two miles in the rain.<|im_end|>",
    ]
    text = decoded(made, sample.ids)
    assert text.startswith("<|im_start|>system\nYou are a small assistant.\n\n# Tools")
    assert f"<tools>\n{json.dumps(TOOLS[0])}\n{json.dumps(TOOLS[1])}\n</tools>" in text
    assert (
        "<|im_start|>user\n<tool_response>\n2.1\n</tool_response>\n"
        "<tool_response>\nrain\n</tool_response><|im_end|>"
    ) in text


@pytest.mark.parametrize("shape", WITHOUT_CALLS)
def test_transformers_renders_requests_as_training_did(shape):
    made, tokenizer = encoder(shape, template_fit=(), joins_prompts=True), make_tokenizer(shape)
    plain = tokenizer.apply_chat_template(TALKS["two turns"])["input_ids"]
    source = made.templates.tool_source
    assert inner_template(source) == tokenizer.chat_template
    tokenizer.chat_template = source
    assert tokenizer.apply_chat_template(TALKS["two turns"])["input_ids"] == plain
    for name in ("tool round", "two tools at once"):
        messages = [says("system", "Be brief."), *TALKS[name]]
        served = tokenizer.apply_chat_template(list(map(as_clients_send, messages)), TOOLS)
        assert served["input_ids"] == one(made, messages).ids


@pytest.mark.parametrize("shape", ALL)
def test_nothing_of_an_irregular_log_is_lost(shape):
    made = encoder(shape)
    text = decoded(made, made.encode([chat(LOG, TOOLS)])[0].samples[-1].ids)
    trained = "".join(all_turns(made, LOG))
    for message in LOG:
        is_hidden = shape in ("oss", "mistral") and message["content"] == "One moment."
        assert message["content"] in text or is_hidden
        if message["content"] and not is_hidden:
            assert (message["content"] in trained) == (message["role"] == "assistant")
    assert [trained.count(place) for place in ("Bonn", "Köln", "Ulm")] == [1, 1, 1]


def test_parallel_calls_become_rounds_with_their_own_results():
    made = encoder("llama")
    (found,) = made.encode([chat(LOG, TOOLS)])
    text = decoded(made, found.samples[0].ids)
    places = [text.index(word) for word in ('"Bonn"', "to Bonn", '"Köln"', "to Köln")]
    assert places == sorted(places)
    assert "one after another" in dict(found.notes)["turn-rewrite"]


@pytest.mark.parametrize("shape", ["llama", "oss", "gemma"])
def test_the_parts_of_a_rewritten_log_train_every_call_once(shape):
    places = [(f"north{number}.", f"south{number}.") for number in range(12)]
    messages = talk("How far?")
    for pair in places:
        messages += [says("assistant", "Wait."), calls("", *pair), *map(result, pair)]
    messages.append(says("assistant", "Far."))
    made = encoder(shape, parts_cutoff=2500)
    (found,) = made.encode([chat(messages, TOOLS)])
    trained = "".join(text for sample in found.samples for text in turns(made, sample))
    assert len(found.samples) > 1
    assert {trained.count(f'"{place}"') for pair in places for place in pair} == {1}


def test_an_answer_that_is_context_is_not_joined_to_a_trained_one():
    made = encoder("gemma")
    messages = [*talk("How far?"), says("assistant", "Wrong.") | {"train": False}, calls("", "Ulm")]
    (found,) = made.encode([chat(messages, TOOLS)])
    assert found.dropped[0] == "template"


@pytest.mark.parametrize("shape", ALL)
def test_rows_without_tools_are_unchanged(shape):
    rows = [chat(TALKS["system"]), chat(TALKS["reasoning"]), chat(LOG[:5])]
    assert encoder(shape, template_fit=()).encode(rows) == without_call_format(shape).encode(rows)


def test_a_template_with_calls_keeps_its_format():
    rows = [chat(TALKS[name], TOOLS) for name in ("tool round", "two tools at once")]
    made = encoder("qwen", template_fit=())
    assert (
        made.encode(rows) == without_call_format("qwen").encode(rows)
        and not made.templates.tool_source
    )


@pytest.mark.parametrize("flag", [None, "chatml"])
def test_a_result_trains_on_with_the_same_tokens(flag):
    options = TextOptions(chat_template=flag)
    first = Encoder(text_tokenizer("smollm2"), options)
    second = Encoder(text_tokenizer("smollm2", first.templates.tool_source), options)
    assert second.templates.tool_source == first.templates.tool_source
    assert second.template.digest == first.template.digest
    assert one(second, LOG) == one(first, LOG)


def test_the_check_names_the_format(tmp_path):
    make_tokenizer("smollm2").save_pretrained(tmp_path / "model")
    row = {"messages": list(map(as_clients_send, TALKS["tool round"])), "tools": TOOLS}
    (tmp_path / "rows.jsonl").write_text(json.dumps(row) + "\n")
    recipe = {"model": str(tmp_path / "model"), "data": [str(tmp_path / "rows.jsonl")]}
    recipe |= {"cache_dir": str(tmp_path / "cache"), "val_rows": 0}
    (warning,) = json.loads(data.summary(recipe | {"strict": True}))["warnings"]
    assert "Hermes format" in warning
