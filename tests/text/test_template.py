# SPDX-License-Identifier: Apache-2.0
"""Masks: on templates of every shape the decoded targets are the answers, and nothing else is."""

import json
import re
import unicodedata
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from shared.data.encoders import (
    ALL,
    MIXED,
    PLAIN,
    all_turns,
    chat,
    decoded,
    encoder,
    one,
    run,
    text_tokenizer,
    turns,
    without_call_format,
)
from shared.models.chat_fixtures import CHATML, METHODS, make_tokenizer, talk

from yeto.errors import YetoError
from yeto.text.conversation import trained_turns
from yeto.text.sample import Encoder, TextOptions
from yeto.text.selftest import TALKS, TOOLS
from yeto.text.spans import ANSWER, CALL, REASONING
from yeto.text.tokenizer import adopt

STOPS = {
    "chatml": "<|im_end|>",
    "qwen3": "<|im_end|>",
    "llama3": "<|eot_id|>",
    "strict": "<end_of_turn>",
    "llama": "<|eot_id|>",
    "qwen": "<|im_end|>",
    "gemma": "<end_of_turn>",
    "oss": "<|return|>",
    "glm": "<|user|>",
    "smollm2": "<|im_end|>",
    "mistral": "</s>",
}


def stop_of(shape: str) -> str:
    return STOPS[shape.split("-")[0]]


def without_stop(shape: str, text: str) -> str:
    """A model of gpt-oss also generates the name of its channel."""
    assert text.endswith(stop_of(shape)), text
    return text.removesuffix(stop_of(shape)).removeprefix("<|channel|>final<|message|>")


def answers_of(shape: str, messages: list[dict[str, Any]]) -> list[str]:
    """Templates may strip an answer, and tokenizers may normalize it."""
    shown = (without_stop(shape, text) for text in all_turns(encoder(shape), messages))
    plain = (text.removeprefix("<think>\n\n</think>") for text in shown)
    return [unicodedata.normalize("NFC", text).strip() for text in plain]


@pytest.mark.parametrize("shape", ALL)
def test_the_method_of_each_shape(shape: str) -> None:
    template = encoder(shape, template_fit=()).template
    assert template is not None and template.method == METHODS[shape]


@pytest.mark.parametrize("shape", ALL)
@pytest.mark.parametrize("answers", [["4"], ["two", "four", "six"]])
def test_every_turn_ends_with_the_stop_token(shape: str, answers: list[str]) -> None:
    messages = talk(*(text for answer in answers for text in ("And?", answer)))
    assert answers_of(shape, messages) == answers


@pytest.mark.parametrize("shape", sorted(set(ALL) - {"strict"}))
def test_system_text_is_context(shape: str) -> None:
    made = encoder(shape)
    messages = talk("hello", "hi", "and", "ho", system="assistant hi")
    assert answers_of(shape, messages) == ["hi", "ho"]
    assert "assistant hi" in decoded(made, run(made, messages)[0].samples[-1].ids)


@pytest.mark.parametrize("shape", ALL)
@pytest.mark.parametrize(
    "answer",
    [
        "😀 ok",
        "👩‍👩‍👧‍👦",
        "e\u0301tude",
        "नमस्ते",
        "a\n\nb",
        "tabs\there",
        "hello hello",
        "<|x|>",
        "{{ x }}",
        "assistant",
        "user",
        "\u200b.",
        "ﬃ",
        "<start_of_turn>model\n",
        "<|im_start|>assistant\nQz00001Kx",
    ],
)
def test_unicode_and_odd_answers(shape: str, answer: str) -> None:
    wanted = [unicodedata.normalize("NFC", text).strip() for text in (answer, answer + "!")]
    assert answers_of(shape, talk("?" + answer, answer, answer, answer + "!")) == wanted


@pytest.mark.parametrize("shape", ALL)
def test_spans_mode_finds_the_same_targets(shape: str) -> None:
    messages = talk("a", "bb", "c", "dd")
    assert run(encoder(shape, mask_mode="spans"), messages) == run(encoder(shape), messages)


def test_spans_mode_never_uses_the_tag() -> None:
    template = encoder("llama3-tag", mask_mode="spans").template
    assert template is not None and template.method == "prefix"


def test_native_mode_without_a_tag_is_refused() -> None:
    with pytest.raises(YetoError, match="no method") as caught:
        encoder("chatml", mask_mode="native")
    assert caught.value.code == "E_MODEL" and "generation" in caught.value.where


# -- random conversations ------------------------------------------------------------------------

words = st.text(
    st.characters(exclude_categories=["Cs"], exclude_characters="\0"), min_size=1, max_size=24
).filter(lambda text: text.strip() and "<" not in text)


@pytest.mark.parametrize("shape", ALL)
@given(pairs=st.lists(st.tuples(words, words), min_size=1, max_size=4))
def test_decoded_targets_equal_the_answers(shape: str, pairs: list[tuple[str, str]]) -> None:
    wanted = [unicodedata.normalize("NFC", answer).strip() for _, answer in pairs]
    assert answers_of(shape, talk(*(text for pair in pairs for text in pair))) == wanted


@st.composite
def rounds(draw: st.DrawFn) -> list[dict[str, Any]]:
    """A conversation of questions, thoughts, calls, results and answers in lawful order."""
    messages = [{"role": "system", "content": draw(words)}] if draw(st.booleans()) else []
    for _ in range(draw(st.integers(1, 3))):
        messages.append({"role": "user", "content": draw(words)})
        for number in range(draw(st.integers(0, 2))):
            call_id = f"Call{len(messages):03}{number:02}"
            arguments = draw(
                st.dictionaries(st.sampled_from("abc"), words | st.integers(), max_size=2)
            )
            call = {"name": "look_up", "arguments": arguments, "id": call_id}
            messages.append({"role": "assistant", "content": "", "tool_calls": [call]})
            if draw(st.booleans()):
                messages[-1]["reasoning_content"] = draw(words)
            messages.append({"role": "tool", "content": draw(words), "tool_call_id": call_id})
        messages.append({"role": "assistant", "content": draw(words)})
        if draw(st.booleans()):
            messages[-1]["reasoning_content"] = draw(words)
    return messages


@pytest.mark.parametrize("shape", ["qwen", "oss", "glm", "llama", "mistral"])
@settings(max_examples=25)
@given(messages=rounds())
def test_pieces_make_the_whole_and_the_fast_way_finds_what_the_exact_way_finds(
    shape: str, messages: list[dict[str, Any]]
) -> None:
    made = encoder(shape, template_fit=(), joins_prompts=True)
    served = encoder(shape, template_fit=MIXED).template
    template = made.template
    assert template is not None and served is not None
    trained = trained_turns(messages, "assistant")
    exact = template.locate_exactly(messages, TOOLS, trained)
    assert template.locate(messages, TOOLS, trained) == exact
    assert served.locate(messages, TOOLS, trained) == served.locate_exactly(
        messages, TOOLS, trained
    )
    (result,) = made.encode([chat(messages, TOOLS)])
    (sample,) = result.samples
    # One rendering: the ids are those of the whole text, and pieces put together are the text.
    ids = made.tokenizer.backend.encode(exact.text, add_special_tokens=False).ids
    assert sample.ids == ids
    text, place = "", 0
    for piece in exact.pieces:
        assert place <= piece.begin < piece.end
        text += exact.text[place : piece.begin] + exact.text[piece.begin : piece.end]
        place = piece.end
    assert text + exact.text[place:] == exact.text
    assert {piece.message for piece in exact.pieces if piece.closes} == set(trained)
    for piece in exact.pieces:
        said = messages[piece.message]
        shown = exact.text[piece.begin : piece.end]
        if piece.role == ANSWER:
            assert said["content"].strip() in shown
        elif piece.role == REASONING:
            assert said["reasoning_content"].strip() in shown
        else:
            assert piece.role == CALL and "look_up" in shown


def test_most_rows_are_spared_the_exact_way(monkeypatch: pytest.MonkeyPatch) -> None:
    made = Encoder(text_tokenizer("qwen"), TextOptions())
    rows = [talk(f"what {i}?", f"this {i}", "and?", f" that {i}\n", system="s") for i in range(9)]
    run(made, rows[0])
    assert made.template is not None
    monkeypatch.setattr(made.template, "locate_exactly", None)
    assert all(result.dropped is None for result in run(made, *rows))


@pytest.mark.parametrize("shape", ["glm", "qwen", "llama"])
def test_arguments_written_one_by_one_are_no_reason_for_the_exact_way(
    shape: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = Encoder(text_tokenizer(shape), TextOptions(template_fit=PLAIN))
    assert made.template is not None
    one(made, TALKS["tool round"])  # The first call has the template probed.
    monkeypatch.setattr(made.template, "locate_exactly", None)
    call = {"name": "sky", "arguments": {"day": "<arg_key>day", "hour": 5}}
    messages = [*talk("q"), {"role": "assistant", "content": "", "tool_calls": [call]}]
    shown = turns(
        made, one(made, [*messages, {"role": "tool", "content": "r"}, *talk("b", "c")[1:]])
    )
    assert len(shown) == 2 and "sky" in shown[0] and "day" in shown[0]


# -- what the template cannot express ------------------------------------------------------------


def test_the_self_test_says_what_a_template_cannot_express() -> None:
    def report(shape: str) -> dict[str, str]:
        template = encoder(shape, template_fit=()).template
        assert template is not None
        assert [tried.name for tried in template.self_test] == list(TALKS) and len(TALKS) == 8
        return {tried.name: tried.text for tried in template.self_test if not tried.ok}

    assert report("qwen") == {"reasoning": "lost: the reasoning of message 2"}
    assert set(report("gemma")) == set(TALKS) - {"one turn", "two turns", "system"}
    assert "must alternate" in report("gemma")["tool round"]
    assert "only one call" in report("llama")["two tools at once"]
    assert "does not render the call" in report("smollm2")["null content"]
    assert "does not render the call to weather" in report("oss")["two tools at once"]


@pytest.mark.parametrize(
    "source, text",
    [
        ("{% for m in messages %}{{ m['content'] }} {% endfor %}", "no method finds"),
        ("{{ messages[5]['content'].foo }}", "no method finds|fails on a single"),
        ("{% for m in messages %}{{ m.content }", "not valid Jinja"),
        (
            "{% for m in messages if m.role == 'user' %}{{ m.content }}{% endfor %}",
            "no method finds",
        ),
    ],
)
def test_templates_that_cannot_serve_are_refused(source: str, text: str) -> None:
    with pytest.raises(YetoError, match=text) as caught:
        Encoder(text_tokenizer("chatml"), TextOptions(chat_template=source))
    assert caught.value.code == "E_MODEL" and "--chat-template" in caught.value.hint


def test_a_stop_token_that_the_tokenizer_lacks_is_named() -> None:
    source = "{% for m in messages %}{{ m.role }}: {{ m.content }}<|foreign|>{% endfor %}"
    with pytest.raises(YetoError) as caught:
        Encoder(text_tokenizer("chatml"), TextOptions(chat_template=source))
    assert "<|foreign|>" in caught.value.hint and "--chat-template" not in caught.value.hint


def test_a_refusal_names_model_and_template() -> None:
    source = "{% for m in messages %}{{ m['content'] }} {% endfor %}"
    with pytest.raises(YetoError) as caught:
        Encoder(
            adopt(make_tokenizer("chatml"), place="org/name"), TextOptions(chat_template=source)
        )
    assert re.search(r"template [0-9a-f]{12} of org/name", caught.value.what)


def test_a_row_that_the_template_refuses_is_dropped() -> None:
    refused, kept = run(encoder("strict"), talk("a", "b", system="s"), talk("a", "b"))
    assert kept.dropped is None and refused.dropped is not None
    assert refused.dropped[0] == "template" and "no system role" in refused.dropped[1]


def test_a_row_whose_answers_are_not_found_is_dropped() -> None:
    made = without_call_format("smollm2")
    (result,) = run(made, TALKS["null content"])  # this template writes no calls
    assert result.dropped is not None and result.dropped[0] == "mask"
    assert "does not render the call to distance" in result.dropped[1]


# -- particular frames ---------------------------------------------------------------------------


def test_a_template_without_generation_prompt_trains_its_header() -> None:
    bare = CHATML.split("{% if add_generation_prompt %}")[0]
    made = Encoder(text_tokenizer("chatml"), TextOptions(chat_template=bare))
    sample = one(made, talk("a", "b", "c", "d"))
    assert turns(made, sample) == [f"<|im_start|>assistant\n{text}<|im_end|>" for text in "bd"]


def test_what_the_generation_prompt_says_is_no_target_though_the_template_marks_it() -> None:
    wide = (
        "{% for m in messages %}{% if m['role'] == 'assistant' %}{% generation %}<|im_start|>"
        "assistant\n{{ m['content'] }}<|im_end|>{% endgeneration %}{% else %}<|im_start|>"
        "{{ m['role'] }}\n{{ m['content'] }}<|im_end|>{% endif %}\n{% endfor %}"
        "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
    )
    made = Encoder(text_tokenizer("chatml"), TextOptions(chat_template=wide))
    assert made.template is not None and made.template.method == "tag"
    assert turns(made, one(made, talk("a", "b", "c", "d"))) == ["b<|im_end|>", "d<|im_end|>"]


def test_an_answer_that_looks_like_an_empty_thinking_block_is_told_from_it() -> None:
    made = encoder("qwen")
    assert turns(made, one(made, talk("a", "<"))) == ["<<|im_end|>"]
    assert made.template is not None
    exact = made.template.locate_exactly(talk("a", "<"), None, (1,))
    assert exact == made.template.locate(talk("a", "<"), None, (1,))


def test_an_end_mark_that_opens_the_next_header_closes_the_turn() -> None:
    opening = (
        "{% for m in messages %}{{ '<|im_start|>' if m['role'] == 'assistant' else "
        "'<|im_end|>' }}{{ m['content'] }}{% endfor %}"
        "{{ '<|im_start|>' if add_generation_prompt else '<|im_end|>' }}"
    )
    made = Encoder(text_tokenizer("chatml"), TextOptions(chat_template=opening))
    sample = one(made, talk("a", "b", "c", "d"))
    assert turns(made, sample) == ["b<|im_end|>", "d<|im_end|>"]


def test_a_last_turn_that_the_template_leaves_open_is_closed() -> None:
    made = encoder("glm")
    assert made.template is not None
    assert made.template.render(talk("a", "b")).endswith("\nb")
    assert turns(made, one(made, talk("a", "b"))) == ["\nb<|user|>"]
    call = {"name": "f", "arguments": {"x": 1}}
    sample = one(made, [*talk("a"), {"role": "assistant", "content": "", "tool_calls": [call]}])
    assert turns(made, sample)[0].endswith("</tool_call><|observation|>")


def test_the_turn_end_is_a_stop_token_though_the_tokenizer_names_another() -> None:
    made = encoder("llama3")
    assert made.template is not None
    assert made.tokenizer.named["eos_token"] == "<|end_of_text|>"
    assert made.tokenizer.backend.token_to_id("<|eot_id|>") in made.template.stop_ids


def test_a_token_that_only_closes_earlier_turns_does_not_end_generation() -> None:
    template = encoder("oss").template
    assert template is not None
    earlier = encoder("oss").tokenizer.backend.token_to_id("<|end|>")
    assert earlier in template.closing_ids and earlier not in template.stop_ids


def test_an_assistant_that_speaks_first_is_found() -> None:
    made = encoder("chatml")
    sample = one(made, [{"role": "assistant", "content": "hi"}, *talk("a", "b")])
    assert turns(made, sample) == ["hi<|im_end|>", "b<|im_end|>"]


def test_a_tokenizer_without_template_needs_one() -> None:
    tokenizer = make_tokenizer("chatml")
    tokenizer.chat_template = None
    made = Encoder(adopt(tokenizer), TextOptions())
    (result,) = run(made, talk("a", "b"))
    assert result.dropped is not None and "--chat-template FILE" in result.dropped[1]
    made = Encoder(adopt(tokenizer), TextOptions(chat_template=CHATML))
    assert turns(made, one(made, talk("a", "b"))) == ["b<|im_end|>"]


@pytest.mark.parametrize("shape", ALL)
def test_the_text_is_that_of_transformers(shape: str) -> None:
    tokenizer = make_tokenizer(shape)
    template = encoder(shape, template_fit=()).template
    assert template is not None
    conversations = [
        talk("a", " b \n", "c", "<|x|>"),
        *([] if shape == "strict" else [TALKS["system"]]),
    ]
    if "tools" in tokenizer.chat_template:
        conversations.append(TALKS["null content"])
    for messages in conversations:
        theirs = []
        for message in messages:
            calls = [
                {
                    "type": "function",
                    "id": c["id"],
                    "function": {k: c[k] for k in ("name", "arguments")},
                }
                for c in message.get("tool_calls", ())
            ]
            theirs.append({**message, **({"tool_calls": calls} if calls else {})})
        tools = TOOLS if any("tool_calls" in m for m in messages) else None
        for prompt in (False, True):
            wanted = tokenizer.apply_chat_template(
                json.loads(json.dumps(theirs)),
                tools=tools,
                tokenize=False,
                add_generation_prompt=prompt,
            )
            ours = template.render(messages, tools, prompt)
            assert re.sub(r"Today: [\d-]+", "", ours) == re.sub(r"Today: [\d-]+", "", wanted)
