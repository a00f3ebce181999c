# SPDX-License-Identifier: Apache-2.0
"""Both sides of a pair have the same prompt, in whatever form the pair is written."""

import json
import random
from itertools import groupby, takewhile

import pytest
from shared.combinations import VARIANT
from shared.data.data_command import FAMILIES, data
from shared.models.chat_fixtures import talk

assert data  # a fixture
PARAMETERS = {"type": "object", "properties": {"city": {"type": "string", "description": "C."}}}
FUNCTION = {"name": "weather", "description": "W.", "parameters": PARAMETERS}
TOOLS = [{"type": "function", "function": FUNCTION}]


def reply(text, **more):
    return [{"role": "assistant", "content": text, **more}]


def call(city, **more):
    function = {"name": "weather", "arguments": {"city": city}}
    calls = [{"id": "call12345", "type": "function", "function": function}]
    result = {"role": "tool", "content": "20", "tool_call_id": "call12345"}
    return [*reply("", tool_calls=calls, **more), result]


def flags(data, rows, shape="qwen"):
    return "--training-mode=dpo", "--model", data.model(shape), "--data", data.rows(*rows)


def preview(data, rows, *more, shape="qwen"):
    """The sides of each pair that is trained, by the index of its row."""
    shown = data.json("preview", *flags(data, rows, shape), f"--rows={len(rows)}", *more)["rows"]
    trained = groupby([one for one in shown if not one["dropped"]], lambda one: one["row"])
    return {int(row.split(":")[-1]) - 1: [one["pieces"] for one in pair] for row, pair in trained}


def random_pair(rng):
    def answer(word):
        return rng.choice([
            reply(word), reply(f"\n{word}"), reply(f" {word}"), reply("so", reasoning_content=word),
            call(word)[:1], call(word) + reply("so"), reply(word) + talk("more", "so"),
        ])  # fmt: skip

    prompt = talk(*rng.choice([(), ("hi", "hello")]), "QUESTION")
    chosen = answer("GOOD")
    rejected = answer("BAD")
    whole = {"chosen": prompt + chosen, "rejected": prompt + rejected}
    forms = [
        {"prompt": prompt, "chosen": chosen, "rejected": rejected, "tools": TOOLS},
        {"prompt": prompt, **whole},
        {side: json.dumps({"messages": one, "tools": TOOLS}) for side, one in whole.items()},
        {"input": {"messages": prompt}, "preferred_output": chosen, "rejected": rejected},
        {"messages": whole["chosen"], "rejected_messages": whole["rejected"]},
    ]
    if all(message["role"] != "user" for message in chosen):
        forms.append({"messages": whole["chosen"], "rejected_response": rejected})
    return rng.choice(forms)


@pytest.mark.parametrize(
    "shape", [pytest.param(one, marks=() if one == "qwen" else VARIANT) for one in FAMILIES]
)
def test_both_sides_of_random_pairs_share_exactly_one_prompt(data, shape):
    rng = random.Random(shape)
    rows = [random_pair(rng) for _ in range(150)]
    pairs = preview(data, rows, "--data-format=openai", shape=shape)
    # Some templates have no tool calls or no reasoning.
    assert len(pairs) >= (len(rows) if shape == "qwen" else 30)
    for index, sides in pairs.items():
        chosen, rejected = ([*takewhile(lambda one: not one["trained"], side)] for side in sides)
        prompt = "".join(piece["text"] for piece in chosen)
        assert chosen == rejected and prompt.count("QUESTION") == 1, rows[index]
        assert "GOOD" not in str(sides[1]) and "BAD" not in str(sides[0]), rows[index]


def test_other_forms_are_trained_like_their_messages(data):
    answers = {"chosen": "Lima.", "rejected": "Cusco."}
    transcript = "\n\nHuman: Hi\n\nAssistant: Hello\n\nHuman: Peru?\n\nAssistant:"
    chat = talk("Hi", "Hello", "Peru?")
    looked_up = talk("Peru?") + call("Lima")
    cases = [
        ({"system": "Be brief.", "prompt": "Peru?", **answers}, talk("Peru?", system="Be brief.")),
        ({"prompt": "Peru?", **answers}, talk("Peru?")),
        ({"history": [["Hi", "Hello"]], "prompt": "Peru?", **answers}, chat),
        ({"prompt": transcript, "chosen": " Lima.", "rejected": " Cusco."}, chat),
        ({"messages": looked_up + reply("Lima."), "rejected_response": "Cusco."}, looked_up),
    ]
    rows = [one for row, prompt in cases for one in (row, {"prompt": prompt, **answers})]
    pairs = preview(data, rows)
    for index in range(0, len(rows), 2):
        assert pairs[index] == pairs[index + 1], rows[index]
    plain = "--data-format=prompt-completion", "--data-columns=ignore=system"
    assert preview(data, rows[:1], *plain)[0][0][0]["text"] == "Peru?"


def test_strict_names_and_refuses_doubtful_pairs(data):
    answers = {"chosen": reply("a"), "rejected": reply("b")}
    unscored = reply("a", train=False) + talk("r", "c")
    cases = {
        "message 3 is a second consecutive assistant": {"prompt": talk("q", "It is"), **answers},
        "message 5 is a second consecutive assistant": {
            "messages": talk("p", "x", "q", "a"), "rejected_response": reply("b") + reply("c"),
        },
        "the two sides have different tools": {
            "chosen": {"messages": talk("q", "a"), "tools": TOOLS}, "rejected": talk("q", "b"),
        },
        "the two sides have different prompts": {
            "prompt": talk("q"), "chosen": unscored, "rejected": reply("b"),
        },
    }  # fmt: skip
    done = data("check", *flags(data, cases.values()), "--strict")
    assert done.returncode == 65
    for number, text in enumerate(cases, 1):
        assert f"rows.jsonl:{number}: {text}" in done.stdout + done.stderr


@pytest.mark.parametrize("flag", ["reasoning", "tool-calls"])
def test_only_answers_with_unscored_content_may_have_different_prompts(data, flag):
    unscored = reply("a", train=False) + talk("r", "c")
    rows = [
        {"prompt": talk("q"), "chosen": unscored, "rejected": reply("b")},
        {"prompt": talk("q"), "chosen": reply("a", reasoning_content="hm"), "rejected": reply("b")},
        {"prompt": talk("q"), "chosen": reply("a"), "rejected": call("Lima") + reply("b")},
    ]
    assert list(preview(data, rows, f"--train-{flag}=no")) == [1, 2]
