# SPDX-License-Identifier: Apache-2.0
"""Encodes conversations with each shape of chat template."""

from functools import cache
from typing import Any

from shared.models.chat_fixtures import TEMPLATES, make_tokenizer
from shared.models.template_shapes import SHAPES
from yeto.text.choice import Templates
from yeto.text.sample import Encoder, Result, Sample, TextOptions
from yeto.text.selftest import TOOLS
from yeto.text.template import TemplateOptions
from yeto.text.tokenizer import TextTokenizer, adopt

ALL = sorted(TEMPLATES)
# Values of `template_fit`, for conversations without reasoning and with some.
PLAIN, MIXED = ("plain", "keep"), ("reasoning", "plain", "keep")


def text_tokenizer(shape: str, template: str | None = None) -> TextTokenizer:
    tokenizer = make_tokenizer(shape)
    if template is not None:
        tokenizer.chat_template = template
    ends = SHAPES[shape].ends if shape in SHAPES else ()
    return adopt(tokenizer, frozenset(tokenizer.convert_tokens_to_ids(list(ends))))


@cache
def encoder(shape: str, **options: Any) -> Encoder:
    return Encoder(text_tokenizer(shape), TextOptions(**{"template_fit": PLAIN} | options))


def chat(messages: list[dict[str, Any]], tools: Any = None) -> dict[str, Any]:
    return {"kind": "chat", "messages": messages, **({"tools": tools} if tools else {})}


def run(made: Encoder, *conversations: list[dict[str, Any]]) -> list[Result]:
    rows = [chat(m, TOOLS if any("tool_calls" in x for x in m) else None) for m in conversations]
    return made.encode(rows)


def one(made: Encoder, messages: list[dict[str, Any]]) -> Sample:
    (result,) = run(made, messages)
    assert result.dropped is None, result.dropped
    (sample,) = result.samples
    return sample


def decoded(made: Encoder, ids: list[int]) -> str:
    return made.tokenizer.backend.decode(ids, skip_special_tokens=False)


def turns(made: Encoder, sample: Sample) -> list[str]:
    """The decoded targets, one text for each trained turn."""
    out: dict[int, list[int]] = {}
    for span in sample.spans:
        out.setdefault(span.message, []).extend(sample.ids[span.begin : span.end])
    return [decoded(made, ids) for ids in out.values()]


def all_turns(made: Encoder, messages: list[dict[str, Any]]) -> list[str]:
    """The same for a conversation that may give several examples."""
    (result,) = run(made, messages)
    assert result.dropped is None, result.dropped
    return [turn for sample in result.samples for turn in turns(made, sample)]


def without_call_format(shape):
    """An encoder that keeps the model's own template for rows with tools."""
    made = Encoder(text_tokenizer(shape), TextOptions())
    made.templates = Templates(made.tokenizer, TemplateOptions(marks_prompts=True))
    return made
