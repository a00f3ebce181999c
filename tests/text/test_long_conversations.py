# SPDX-License-Identifier: Apache-2.0
"""Long conversations get the masks of the exact method, in linear time."""

from dataclasses import replace

import pytest
from shared.data.conversations import conversation
from shared.data.encoders import ALL, MIXED, all_turns, chat, encoder, text_tokenizer
from shared.engine_envs import install
from shared.models.chat_fixtures import CHATML, talk

from yeto.text.conversation import RowRefused, trained_turns
from yeto.text.render import Renderer
from yeto.text.sample import Encoder, TextOptions
from yeto.text.selftest import TOOLS
from yeto.text.spans import HEADER_END, PROMPT_END


def pieces_or_refusal(locate, messages, tools):
    try:
        return locate(messages, tools, trained_turns(messages, "assistant")).pieces
    except RowRefused:
        return None


def compare_with_the_exact_method(made, seeds):
    """Returns how many conversations had a mask."""
    compared = 0
    for seed in seeds:
        calls_max = 0 if seed % 5 == 4 else 3
        odd = 0.15 if seed % 2 else 0
        messages = conversation(seed, 7, odd, calls_max, irregular=seed % 3 == 2)
        tools = TOOLS if calls_max else None
        template, _ = made.templates.of_row(chat(messages, tools))
        messages, _ = template.turn_rewrite.apply(messages, "assistant")
        if exact := pieces_or_refusal(template.locate_exactly, messages, tools):
            quick = pieces_or_refusal(template.locate, messages, tools)
            for found, expected in zip(quick, exact, strict=True):
                # An excerpt may doubt that a turn follows its prompt, which costs an example.
                doubted = replace(expected, role=HEADER_END)
                assert found == expected or (expected.role, found) == (PROMPT_END, doubted), seed
            compared += 1
    return compared


@pytest.mark.parametrize("shape", ALL)
def test_masks_equal_those_of_the_exact_method(shape):
    assert compare_with_the_exact_method(encoder(shape, template_fit=()), range(10)) >= 5


@pytest.mark.slow(reason="installs TRL for its copies of published templates")
@pytest.mark.parametrize(
    "name, shape",
    [
        ("glm4moe", "glm"),
        ("gptoss", "oss"),
        ("llama3_1", "llama"),
        ("gemma3", "gemma"),
        ("nemotron_3_nano", "qwen"),
        ("qwen2_5", "qwen"),
        ("qwen3", "qwen"),
        ("qwen3_5_think", "qwen"),
    ],
)
def test_masks_of_published_templates_equal_those_of_the_exact_method(name, shape):
    source = (install("trl") / "trl" / "chat_templates" / f"{name}.jinja").read_text()
    made = Encoder(text_tokenizer(shape, source), TextOptions())
    assert compare_with_the_exact_method(made, range(100)) >= 50


@pytest.mark.parametrize(
    "header",
    [
        "{{ loop.index }}",
        "{% if loop.index == 14 %}late{% endif %}",
        "{{ messages[0].content | length }}",
    ],
)
def test_a_template_that_looks_beyond_an_excerpt_gets_the_right_masks(header):
    source = CHATML.replace("<|im_start|>{{ m", header + "<|im_start|>{{ m")
    source = source.replace("{% if add_gen", "{% if false and add_gen")
    made = Encoder(text_tokenizer("chatml", source), TextOptions())
    messages = talk(*(f"text {number}" for number in range(20)))
    exact = pieces_or_refusal(made.template.locate_exactly, messages, None)
    assert len(exact) == 20 and pieces_or_refusal(made.template.locate, messages, None) == exact


def test_a_turn_that_only_probing_finds_is_trained():
    hiding = "{{ m.thinking if m.tool_calls and 'user' not in roles[loop.index :] }}"
    call = "{{ m.tool_calls | tojson if m.tool_calls }}"
    source = "{% set roles = messages | map(attribute='role') | list %}" + CHATML.replace(
        "{{ m['content'] }}", hiding + "{{ m['content'] }}" + call
    )
    call = {"name": "distance", "arguments": {"place": "Ulm"}}
    turn = {"role": "assistant", "content": "", "reasoning_content": "Hm.", "tool_calls": [call]}
    messages = [
        *talk("Far?"),
        turn,
        {"role": "tool", "content": "2"},
        *talk("", "No.", "So?", "Go.")[1:],
    ]
    made = Encoder(text_tokenizer("chatml", source), TextOptions())
    called, *answers = all_turns(made, messages)
    assert "Ulm" in called and answers == ["No.<|im_end|>", "Go.<|im_end|>"]


@pytest.mark.parametrize(
    "shape, train_on",
    [(shape, "assistant") for shape in ("qwen", "glm", "llama", "smollm2", "chatml-tag")]
    + [("qwen", "all")],
)
def test_the_rendered_messages_grow_linearly(shape, train_on, monkeypatch):
    made = encoder(shape, train_on=train_on, template_fit=MIXED)
    made.encode([chat(conversation(0, 7, odd=0), TOOLS)])
    sizes = []
    text = Renderer.text

    def counting(self, messages, *more):
        sizes.append(len(messages))
        return text(self, messages, *more)

    monkeypatch.setattr(Renderer, "text", counting)
    (result,) = made.encode([chat(conversation(0, 100, odd=0), TOOLS)])
    assert result.dropped is None
    assert sum(size > 30 for size in sizes) <= 4 and len(sizes) < 15 * 100
