# SPDX-License-Identifier: Apache-2.0
"""Yeto's server reads the calls that the published templates write."""

import json
import os
import random

import pytest
from shared.serving.calls import READ, SHELL, TOOLS, calling, published_tokenizer

from yeto.rl.agents.replies import ReplyParser
from yeto.rl.prompts.chat import ChatTokenizer

# Each with the tokens at which its generation_config.json ends a turn with calls.
TEMPLATES = {
    "Qwen-Qwen3-0.6B": (),
    "Qwen3.5-4B": (),
    "GLM-4.7-Flash": ("<|observation|>",),
    "meta-llama-Llama-3.1-8B-Instruct": (),
    "mistralai-Ministral-3-14B-Reasoning-2512": (),
    "google-gemma-4-31B-it": ("<|tool_response>",),
    "openai-gpt-oss-120b": ("<|call|>",),
    "MiniMax-M2": ("[e~[",),
    "moonshotai-Kimi-K2": (),
    "deepseek-ai-DeepSeek-R1-Distill-Qwen-32B": (),
    "deepseek-ai-DeepSeek-V3.1": (),
    "deepseek-ai-DeepSeek-V3.2": (),
}
ONE_CALL = "meta-llama-Llama-3.1-8B-Instruct", "openai-gpt-oss-120b"
QUESTION = {"role": "user", "content": "Go."}
NESTED = ("read", {"file": "1", "lines": [], "more": {"a b": [True, None, {"c": "{d:e}"}]}})


@pytest.fixture(scope="module", params=TEMPLATES)
def family(request, tmp_path_factory):
    folder, ends = tmp_path_factory.mktemp("template"), TEMPLATES[request.param]
    tokenizer = published_tokenizer(request.param, folder)
    tokenizer.add_tokens(list(ends))
    tokenizer.save_pretrained(folder)
    config = {"eos_token_id": tokenizer.convert_tokens_to_ids(["</s>", *ends])}
    (folder / "generation_config.json").write_text(json.dumps(config))
    chat = ChatTokenizer(folder)
    return request.param, chat, ReplyParser(chat)


def written(chat, parser, message):
    """The prompt, and what a model writes after it up to its stop token."""
    whole = chat.render([QUESTION, message], TOOLS, False)
    prompt = os.path.commonprefix([whole, chat.render([QUESTION], TOOLS)])
    if prompt.rfind("<") > prompt.rfind(">"):
        prompt = prompt[: prompt.rfind("<")]
    prompt += "</think>" * whole.startswith(prompt + "</think>")  # As with thinking turned off.
    return prompt, parser.stop_pattern.split(whole.removeprefix(prompt))[0]


def test_the_calls_are_those_that_the_template_was_given(family):
    name, chat, parser = family
    lists = [[READ], [SHELL], [NESTED], [("wait", {})]] + [[READ, SHELL]] * (name not in ONE_CALL)
    for calls in lists:
        prompt, text = written(chat, parser, calling(*calls))
        reply = parser.parse(prompt, text, TOOLS)
        assert (reply.content, list(reply.calls)) == ("", calls), text
        for end in range(len(text)):
            assert parser.parse_start(prompt, text[:end], TOOLS).content == "", text[:end]


def test_a_damaged_call_raises_nothing(family):
    _, chat, parser = family
    prompt, text = written(chat, parser, calling(NESTED))
    draws = random.Random(1)
    for _ in range(300):
        begin, end, again = sorted(draws.choices(range(len(text)), k=3))
        reply = parser.parse(prompt, text[:begin] + text[end:] + text[again:], TOOLS)
        json.dumps(reply.new_message(draws))
