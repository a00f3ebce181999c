# SPDX-License-Identifier: Apache-2.0
"""Long conversations are split into parts, and each target is trained once with its context."""

import random
import re

import pytest
from shared.data.encoders import decoded, encoder, turns
from shared.data.long_sessions import normalised, session
from shared.models.template_shapes import SHAPES

from yeto.text._splitting import Splitter, fit_prompt, text_of


def encode(shape, row, **options):
    made = encoder(shape, **options)
    (result,) = made.encode([row])
    assert result.dropped is None, result.dropped
    return made, result


def size(messages):
    return sum(len(text_of(message)) + 7 for message in messages)


def names(texts):
    return [name for text in texts for name in re.findall(r"(?:do|end) \d+x\d+", text)]


@pytest.mark.parametrize("shape", sorted(SHAPES))
@pytest.mark.parametrize("reasoning", ["template", "expand"])
def test_each_turn_is_trained_once_after_instructions_tools_and_request(shape, reasoning):
    row = normalised(session(1, calls=16))
    made, whole = encode(shape, row)
    limit = len(whole.samples[-1].ids) // 2
    _, result = encode(shape, row, parts_cutoff=limit, reasoning=reasoning)
    assert len(result.samples) > 1 and result.whole_tokens >= len(whole.samples[-1].ids) - 2
    trained = [turn for sample in result.samples for turn in turns(made, sample)]
    assert names(trained) == names(turn for one in whole.samples for turn in turns(made, one))
    requests = [one["content"] for one in row["messages"] if one["role"] == "user"]
    declarations = decoded(made, whole.samples[0].ids).count("Runs a command.")
    for sample in result.samples:
        assert len(sample.ids) <= limit
        text = decoded(made, sample.ids)
        assert row["messages"][0]["content"] in text
        assert text.count("Runs a command.") == declarations
        for name in names(turns(made, sample)):
            assert max(one for one in requests if one.split()[1] <= name.split()[1]) in text
        assert set(re.findall(r"out (\d+x\d+)", text)) <= set(re.findall(r"do (\d+x\d+)", text))


@pytest.mark.parametrize("seed", range(40))
def test_parts_of_random_sessions(seed):
    rng = random.Random(seed)
    messages = normalised(session(seed, rng.randint(1, 60), rng.choice([50, 400, 5000])))[
        "messages"
    ]
    answers = [i for i, one in enumerate(messages) if one["role"] == "assistant"]
    trained = [index for index in answers if rng.random() < 0.8]
    limit = rng.choice([900, 2000, 6000])
    parts = list(Splitter(messages, limit, len, lambda part: (part, size(part))).parts(trained))
    assert [index for part in parts for index in part.trained] == trained
    for part in parts:
        assert part.tokens <= limit
        assert part.encoded[0] == messages[0] and part.encoded[1]["role"] == "user"
        targets = [one for one in part.encoded if one.get("train")]
        assert targets == [messages[index] | {"train": True} for index in part.trained]
        for before, one in zip(part.encoded, part.encoded[1:], strict=False):
            if before.get("tool_calls") or one["role"] == "tool":
                assert one["tool_call_id"] == before["tool_calls"][0]["id"]


def test_a_part_is_filled_with_recent_context():
    messages = normalised(session(2, calls=60, output=40))["messages"]
    (part,) = Splitter(messages, 2000, len, lambda part: (part, size(part))).parts(
        [len(messages) - 1]
    )
    assert 1700 < part.tokens <= 2000
    assert part.encoded[-6:-1] == [
        one | {"train": False} if one["role"] == "assistant" else one for one in messages[-6:-1]
    ]


def test_an_oversized_output_keeps_its_ends_and_is_counted():
    row = normalised(session(3, calls=4))
    row["messages"][3]["content"] = "first " + "log " * 5000 + "last"
    made, result = encode("qwen", row, parts_cutoff=2048)
    assert (result.shortened_outputs, result.shortened_others) == (1, 0)
    assert max(len(sample.ids) for sample in result.samples) <= 2048
    text = "".join(decoded(made, sample.ids) for sample in result.samples)
    assert re.search(r"first log [^[]*\[\.\.\. \d+ characters omitted \.\.\.\][^[]* log last", text)


def test_instructions_that_leave_no_space_are_shortened_and_counted():
    row = normalised(session(4, calls=6))
    row["messages"][0]["content"] = "rule " * 1000
    _, result = encode("qwen", row, parts_cutoff=3000)
    assert result.shortened_others == 1
    assert max(len(sample.ids) for sample in result.samples) <= 3000


def targets(result):
    spans = ((sample, span) for sample in result.samples for span in sample.spans)
    return [token for sample, span in spans for token in sample.ids[span.begin : span.end]]


@pytest.mark.parametrize("lines", [150, 200, 333, 1500])
def test_a_call_that_no_part_can_hold_is_trained_once_in_windows(lines):
    row = normalised(session(5, calls=4))
    patch = " ".join(f"line{number:05}" for number in range(lines))
    row["messages"][4]["tool_calls"][0]["arguments"] = {"command": patch}
    made, result = encode("qwen", row, parts_cutoff=2048)
    assert targets(result) == targets(encode("qwen", row)[1])
    assert "also within 1 of its turns" in dict(result.notes)["too-long"]
    for sample in result.samples:
        text = decoded(made, sample.ids)
        assert len(sample.ids) <= 2048
        assert row["messages"][0]["content"] in text and "Runs a command." in text
        assert re.search(r"ask \d+x\d+", text)
        before = decoded(made, sample.ids[: sample.spans[0].begin])
        if not before.endswith(("assistant\n", "</think>\n\n")):  # A window continues its text.
            assert before[-200:] in patch + '"}}\n</tool_call>'


def test_an_agent_is_trained_on_the_answer_to_an_oversized_request():
    row = normalised(session(5, calls=4))
    row["messages"][1]["content"] += " pasted" * 2000
    _, result = encode("qwen", row, parts_cutoff=2048)
    assert max(len(sample.ids) for sample in result.samples) <= 2048
    assert targets(result) == targets(encode("qwen", row)[1]) and result.shortened_others == 1


def test_an_answer_without_tools_is_never_cut():
    messages = [
        {"role": "user", "content": "Think."},
        {"role": "assistant", "content": "step " * 1000},
    ]
    _, result = encode("qwen", {"kind": "chat", "messages": messages}, parts_cutoff=2048)
    assert result.whole_tokens == 0 and len(result.samples[0].ids) > 2048


def test_a_document_that_a_question_is_about_is_never_shortened():
    messages = [
        {"role": "user", "content": "text " * 1000},
        {"role": "assistant", "content": "A summary."},
    ]
    _, result = encode("qwen", {"kind": "chat", "messages": messages}, parts_cutoff=2048)
    assert result.whole_tokens == 0 and len(result.samples[0].ids) > 2048


def test_a_prompt_is_shortened_as_a_part_is():
    messages = normalised(session(6, calls=40))["messages"][:-1]
    fitted = fit_prompt(messages, lambda some: size(some) <= 1500)
    assert 1000 < size(fitted) <= 1500
    assert fitted[0] == messages[0] and fitted[-2:] == messages[-2:]
    assert fit_prompt(messages, lambda some: size(some) <= 50) is None
