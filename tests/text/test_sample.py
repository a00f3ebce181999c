# SPDX-License-Identifier: Apache-2.0
"""From normalised rows to samples: what is trained of a row, by each flag that decides about it."""

import json

import pytest
from shared.data.encoders import (
    MIXED,
    all_turns,
    chat,
    decoded,
    encoder,
    one,
    run,
    text_tokenizer,
    turns,
)
from shared.data.messages import call, says, single
from shared.models.chat_fixtures import CHATML, LLAMA3, make_tokenizer, talk

from yeto.errors import YetoError
from yeto.text.sample import Encoder, Sample, TextOptions
from yeto.text.selftest import TOOLS
from yeto.text.spans import ANSWER, CALL, REASONING, TEXT
from yeto.text.tokenizer import adopt

THOUGHTFUL = [
    *talk("q1"),
    says("a1", reasoning_content="r1"),
    *talk("q2"),
    says("a2", reasoning_content="r2"),
    *talk("q3"),
    says("a3", reasoning_content="r3"),
]
ROUND = [
    *talk("sky?"),
    says("", reasoning_content="look", tool_calls=[call(t=5)]),
    {"role": "tool", "content": "blue"},
    says("It is blue."),
]


def parts(made: Encoder, sample: Sample) -> list[tuple[int, str]]:
    return [(s.role, decoded(made, sample.ids[s.begin : s.end])) for s in sample.spans]


# -- which turns ---------------------------------------------------------------------------------


def test_last_trains_the_last_answer_only() -> None:
    made = encoder("chatml", train_on="last")
    assert turns(made, one(made, talk("a", "b", "c", "d"))) == ["d<|im_end|>"]


def test_a_message_decides_about_itself() -> None:
    messages = talk("a", "b", "c", "d")
    messages[1]["train"] = False
    assert turns(encoder("chatml"), one(encoder("chatml"), messages)) == ["d<|im_end|>"]
    messages[1]["train"], messages[3]["train"] = True, False
    made = encoder("chatml", train_on="last")
    assert turns(made, one(made, messages)) == ["b<|im_end|>"]


def test_all_trains_every_token_after_the_first() -> None:
    made = encoder("chatml", train_on="all")
    sample = one(made, talk("a", "b"))
    assert [tuple(span) for span in sample.spans] == [(1, len(sample.ids), 1.0, TEXT, 0)]


def test_all_leaves_out_messages_that_say_so() -> None:
    made = encoder("chatml", train_on="all")
    messages = talk("aaa", "bbb", "ccc", "ddd")
    messages[0]["train"] = messages[3]["train"] = False
    shown = "".join(text for _, text in parts(made, one(made, messages)))
    assert "aaa" not in shown and "ddd" not in shown and "bbb" in shown and "ccc" in shown


def test_all_needs_no_turns_to_be_found() -> None:
    made = Encoder(
        text_tokenizer("chatml"),
        TextOptions(
            chat_template="{% for m in messages %}{{ m.content }} {% endfor %}", train_on="all"
        ),
    )
    assert made.template is not None and made.template.method == "none"
    assert decoded(made, one(made, talk("a", "b")).ids) == "a b "


def test_an_empty_answer_is_dropped_and_kept_by_flag() -> None:
    messages = talk("a", " ", "c", "d")
    (result,) = run(encoder("chatml"), messages)
    assert result.dropped is not None and result.dropped[0] == "empty-answer"
    made = encoder("qwen", keep_empty=True)
    assert turns(made, one(made, talk("a", ""))) == ["<|im_end|>"]


# -- reasoning -----------------------------------------------------------------------------------


def test_an_empty_thinking_block_is_trained_only_if_thinking_is_on() -> None:
    messages = talk("q", "answer")
    off, on = encoder("qwen"), encoder("qwen", template_fit=MIXED)
    assert one(off, messages).ids == one(on, messages).ids
    assert parts(off, one(off, messages)) == [(ANSWER, "answer<|im_end|>")]
    assert parts(on, one(on, messages)) == [
        (REASONING, "<think>\n\n</think>\n\n"),
        (ANSWER, "answer<|im_end|>"),
    ]


@pytest.mark.parametrize("fit, examples", [(("reasoning",), 3), (MIXED, 1)])
def test_each_turn_is_trained_with_its_reasoning(fit, examples) -> None:
    made = encoder("qwen", template_fit=fit)
    assert len(run(made, THOUGHTFUL)[0].samples) == examples
    wanted = [f"<think>\nr{n}\n</think>\n\na{n}<|im_end|>" for n in (1, 2, 3)]
    assert all_turns(made, THOUGHTFUL) == wanted


def test_reasoning_inside_the_text_is_found_as_well() -> None:
    made = encoder("qwen", template_fit=MIXED)
    sample = one(made, talk("q", "<think>\nwhy\n</think>\n\nanswer"))
    assert parts(made, sample) == [
        (REASONING, "<think>\nwhy\n</think>\n\n"),
        (ANSWER, "answer<|im_end|>"),
    ]


def test_strip_removes_reasoning_before_rendering() -> None:
    made = encoder("qwen", reasoning="strip")
    inline = talk("q", "<think>\nwhy\n</think>\n\nanswer")
    for messages, answers in ((THOUGHTFUL, ["a1", "a2", "a3"]), (inline, ["answer"])):
        sample = one(made, messages)
        assert turns(made, sample) == [f"{answer}<|im_end|>" for answer in answers]
        assert not {"r1", "r3", "why"} & set(decoded(made, sample.ids).split())
    (result,) = run(made, [*talk("q"), says("", reasoning_content="only a thought")])
    assert result.dropped is not None and result.dropped[0] == "empty-answer"


def test_expand_gives_each_turn_as_at_inference() -> None:
    made = encoder("qwen", reasoning="expand", template_fit=("reasoning",))
    assert made.template is not None
    (result,) = run(made, THOUGHTFUL)
    assert len(result.samples) == 3
    for number, sample in enumerate(result.samples, start=1):
        before = made.template.render(THOUGHTFUL[: 2 * number - 1], None, True)
        answer = f"<think>\nr{number}\n</think>\n\na{number}<|im_end|>"
        assert turns(made, sample) == [answer]
        assert decoded(made, sample.ids) == before + answer + "\n"


def test_in_stored_work_keep_needs_a_switch_of_the_template() -> None:
    with pytest.raises(YetoError, match="no option to keep") as caught:
        encoder("qwen", reasoning="keep", joins_prompts=True, template_fit=())
    assert caught.value.code == "E_CONFLICT" and "expand" in caught.value.hint
    source = text_tokenizer("qwen").template
    assert source is not None
    switched = source.replace("loop.index0 > ns.asked", "(keep_thinking or loop.index0 > ns.asked)")
    made = Encoder(
        text_tokenizer("qwen", switched), TextOptions(reasoning="keep", joins_prompts=True)
    )
    _, sample = single(made, chat(THOUGHTFUL))
    assert turns(made, sample) == [f"<think>\nr{n}\n</think>\n\na{n}<|im_end|>" for n in (1, 2, 3)]


def test_reasoning_and_calls_can_be_context() -> None:
    made = encoder("qwen", train_reasoning=False, template_fit=MIXED)
    assert parts(made, one(made, ROUND)) == [
        (CALL, '<tool_call>\n{"name": "sky", "arguments": {"t": 5}}\n</tool_call><|im_end|>'),
        (ANSWER, "It is blue.<|im_end|>"),
    ]
    made = encoder("qwen", train_tool_calls=False, template_fit=MIXED)
    assert parts(made, one(made, ROUND)) == [
        (REASONING, "<think>\nlook\n</think>\n\n"),
        (ANSWER, "<|im_end|>"),  # the stop of a trained turn is always a target
        (REASONING, "<think>\n\n</think>\n\n"),
        (ANSWER, "It is blue.<|im_end|>"),
    ]


# -- tools ---------------------------------------------------------------------------------------

_CALLS = (
    "{{ m['content'] }}{% for c in m['tool_calls'] or [] %}"
    "{{ c['function']['name'] }}(ARGUMENTS){% endfor %}"
)


@pytest.mark.parametrize(
    "wanted", ["c['function']['arguments'] | tojson", "c['function']['arguments']"]
)
def test_arguments_come_as_the_template_wants_them(wanted: str) -> None:
    """One template writes an object as JSON, the other expects JSON text: the ids are the same."""
    source = CHATML.replace(
        "{{ m['content'] }}", _CALLS.replace("ARGUMENTS", "{{ " + wanted + " }}")
    )
    made = Encoder(text_tokenizer("chatml"), TextOptions(chat_template=source))
    sample = one(made, ROUND)
    assert turns(made, sample) == ['sky({"t": 5})<|im_end|>', "It is blue.<|im_end|>"]
    assert "None" not in decoded(made, sample.ids)


def test_ids_of_calls_are_made_short_where_the_template_wants_it() -> None:
    made = encoder("mistral")
    messages = json.loads(json.dumps(ROUND))
    messages[1]["tool_calls"][0]["id"] = "call_4fL1qXb9ZkT"
    messages[2]["tool_call_id"] = "call_4fL1qXb9ZkT"
    for conversation in (messages, ROUND):  # the second has no ids at all
        text = decoded(made, one(made, conversation).ids)
        called = text.split('"id": "')[1].split('"')[0]
        assert len(called) == 9 and f'"call_id": "{called}"' in text


def test_marks_in_an_answer_that_are_special_tokens_keep_their_ids() -> None:
    made = encoder("qwen")
    backend = made.tokenizer.backend
    answer = '<tool_call>\n{"name": "f"}\n</tool_call>'
    sample = one(made, talk("q", answer))
    assert backend.token_to_id("<tool_call>") in sample.ids
    (span,) = sample.spans
    wanted = backend.encode(answer + "<|im_end|>", add_special_tokens=False).ids
    assert sample.ids[span.begin : span.end] == wanted


def test_the_developer_is_the_system_unless_the_template_knows_him() -> None:
    messages = [{"role": "developer", "content": "be brief"}, *talk("a", "b")]
    made = encoder("qwen")
    assert "<|im_start|>system\nbe brief" in decoded(made, one(made, messages).ids)
    made = encoder("oss")
    assert "<|start|>developer<|message|>be brief" in decoded(made, one(made, messages).ids)


# -- begin and end tokens ------------------------------------------------------------------------


@pytest.mark.parametrize("shape", ["llama3", "llama", "gemma", "mistral"])
def test_the_begin_token_stands_once_each_way(shape: str) -> None:
    made = encoder(shape)
    begin = made.tokenizer.begin_id
    assert begin is not None
    text = made.tokenizer.named["bos_token"] + "abc"
    rows = [chat(talk("a", "b")), {"kind": "text", "text": "abc"}, {"kind": "text", "text": text}]
    results = made.encode(rows)
    for result in results:
        assert result.samples[0].ids.count(begin) == 1 and result.samples[0].ids[0] == begin
        assert not result.notes
    assert results[1].samples == results[2].samples


def test_the_begin_token_is_added_where_the_template_leaves_it_out() -> None:
    source = LLAMA3.replace("{{ bos_token }}", "")
    made = Encoder(text_tokenizer("llama3"), TextOptions(chat_template=source))
    sample = one(made, talk("a", "b"))
    assert sample.ids[0] == made.tokenizer.begin_id
    assert sample.ids.count(sample.ids[0]) == 1
    assert turns(made, sample) == ["b<|eot_id|>"]


def test_a_stop_token_that_is_also_the_padding_token_is_trained() -> None:
    made = encoder("chatml")
    assert made.tokenizer.named["pad_token"] == made.tokenizer.named["eos_token"]
    sample = one(made, talk("a", "b"))
    assert sample.ids[sample.spans[-1].end - 1] == made.tokenizer.end_id


def test_text_is_trained_whole_and_closed() -> None:
    made = encoder("chatml")
    _, sample = single(made, {"kind": "text", "text": "hello you"})
    assert decoded(made, sample.ids) == "hello you<|im_end|>"
    assert [tuple(span) for span in sample.spans] == [(1, len(sample.ids), 1.0, TEXT, 0)]
    _, again = single(made, {"kind": "text", "text": "hello you<|im_end|>"})
    assert again == sample


def test_of_prompt_and_completion_only_the_completion_is_trained() -> None:
    made = encoder("llama3")
    _, sample = single(made, {"kind": "completion", "prompt": "2+2=", "completion": "4"})
    assert decoded(made, sample.ids) == "<|begin_of_text|>2+2=4<|end_of_text|>"
    assert parts(made, sample) == [(TEXT, "4<|end_of_text|>")]


def test_a_text_that_ends_with_an_end_token_gets_no_second_one():
    made = encoder("chatml")
    _, sample = single(made, {"kind": "text", "text": "<|im_start|>user\nq<|im_end|>\n"})
    assert decoded(made, sample.ids) == "<|im_start|>user\nq<|im_end|>"


def test_text_needs_no_chat_template() -> None:
    tokenizer = text_tokenizer("chatml")
    made = Encoder(
        type(tokenizer)(**{**vars(tokenizer), "template": None}), TextOptions(train_on="all")
    )
    assert single(made, {"kind": "text", "text": "abc"})[1].spans[0].end == 4


# -- characters and tokens -----------------------------------------------------------------------


def test_no_token_reaches_from_the_header_into_the_answer() -> None:
    # Together, the line break of the header and the first one of the answer are one token.
    made = Encoder(adopt(make_tokenizer("chatml", joins_newlines=True)), TextOptions())
    messages = talk("a", "\n\nb", "<|im_end|>", "\n\nc")
    assert all_turns(made, messages) == ["\n\nb<|im_end|>", "\n\nc<|im_end|>"]


@pytest.mark.parametrize(
    "shape, prompt, completion, trained",
    [
        ("chatml", "Say: ", "this", " this<|im_end|>"),
        ("chatml", "Say he", "llo", "hello<|im_end|>"),
        ("llama3", "he", "llo", "hello<|end_of_text|>"),
        ("chatml", "he", "llo", "llo<|im_end|>"),  # Nothing would predict the joint token.
    ],
)
def test_in_stored_work_a_token_of_both_prompt_and_completion_is_trained(
    shape, prompt, completion, trained
):
    made = Encoder(text_tokenizer(shape), TextOptions(joins_prompts=True))
    _, sample = single(made, {"kind": "completion", "prompt": prompt, "completion": completion})
    assert parts(made, sample) == [(TEXT, trained)]
    assert prompt + completion in decoded(made, sample.ids)


def test_tokens_of_one_character_stay_together() -> None:
    made = encoder("chatml")
    _, sample = single(made, {"kind": "completion", "prompt": "😀", "completion": "😀"})
    assert parts(made, sample) == [(TEXT, "😀<|im_end|>")] and len(sample.ids) == 9


def test_rows_are_independent_of_their_batch() -> None:
    rows = [chat(THOUGHTFUL), chat(ROUND, TOOLS), chat(talk("a", "b")), chat(talk("", "</think>"))]
    together = encoder("qwen", template_fit=()).encode(rows)
    for row, result in zip(rows, together, strict=True):
        assert Encoder(text_tokenizer("qwen"), TextOptions()).encode([row]) == [result]


@pytest.mark.parametrize(
    "name, value", [("train_on", "user"), ("reasoning", "no"), ("mask_mode", "x")]
)
def test_values_that_no_flag_can_have_are_refused(name: str, value: str) -> None:
    with pytest.raises(YetoError, match=value) as caught:
        TextOptions(**{name: value})
    assert caught.value.code == "E_USAGE"


def test_a_template_argument_cannot_replace_the_messages() -> None:
    with pytest.raises(YetoError, match="tools cannot be a template argument") as caught:
        TextOptions(template_args={"tools": []})
    assert caught.value.code == "E_USAGE"
