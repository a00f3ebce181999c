# SPDX-License-Identifier: Apache-2.0
"""The grammar of a forced call, in each family's format. The template and jsonschema judge it."""

import random
from functools import partial

import jsonschema
import numpy as np
import pytest
from llguidance import LLMatcher, LLTokenizer
from shared.engine_envs import llama_cpp_converter
from shared.models.template_models import DEEPSEEK_END, PUBLISHED, published_model, write_model
from shared.rl.rl_agent_fixtures import make_chat

from yeto.errors import YetoError
from yeto.inference.call_grammar import call_grammar
from yeto.inference.vocabulary import Vocabulary
from yeto.rl.agents.replies import ReplyParser
from yeto.rl.prompts.chat import ChatTokenizer

FLAT = {
    "word": {"type": "string", "minLength": 1, "maxLength": 12},
    "unit": {"$ref": "#/$defs/Unit"},
    "count": {"type": "integer", "minimum": 1, "maximum": 120},
    "exact": {"type": "boolean"},
    "code": {"type": "string", "pattern": "^[A-C]{2}$"},
    "limit": {"anyOf": [{"type": "integer", "minimum": 0, "maximum": 9}, {"type": "null"}]},
}
NESTED = {"units": {"type": "array", "items": {"$ref": "#/$defs/Unit"}, "maxItems": 2}}
GOOD = {"word": "a <b>\né", "unit": "km", "count": 12, "exact": True, "code": "AB", "limit": None}
BAD = [{"count": 121}, {"unit": "mile"}, {"code": "ABC"}, {"word": "a" * 13}, {"zone": 1}]
FROM_TRL = (
    "qwen3 qwen3_5_think qwen3_coder llama3_1 glm4moe glm4_7 gemma4 gptoss mistral_medium_3_5"
)
FROM_LLAMA_CPP = {
    "MiniMax-M2": ["[e~["],
    "moonshotai-Kimi-K2": ["<|im_end|>"],
    "mistralai-Mistral-Nemo-Instruct-2407": ["</s>"],
    "deepseek-ai-DeepSeek-R1-Distill-Qwen-32B": DEEPSEEK_END,
    "deepseek-ai-DeepSeek-V3.1": DEEPSEEK_END,
    "deepseek-ai-DeepSeek-V3.2": DEEPSEEK_END,
}
slow = pytest.mark.slow(reason="downloads published templates")


def chat_of(name, folder):
    if name in FROM_LLAMA_CPP:
        template = (llama_cpp_converter() / "models/templates" / f"{name}.jinja").read_text()
        return ChatTokenizer(write_model(folder, template, FROM_LLAMA_CPP[name]))
    return ChatTokenizer(published_model(folder, name)) if name in PUBLISHED else make_chat(name)


def schema_of(properties, *required):
    fixed = {"type": "object", "additionalProperties": False}
    units = {"$defs": {"Unit": {"enum": ["k", "km"], "type": "string"}}}
    return fixed | units | {"properties": properties, "required": list(required)}


@pytest.mark.parametrize(
    "name",
    ["qwen", "qwen-xml"]
    + [pytest.param(one, marks=slow) for one in (*FROM_TRL.split(), *FROM_LLAMA_CPP)],
)
def test_the_grammar_has_the_templates_calls_and_only_those_that_fit(name, tmp_path):
    chat = chat_of(name, tmp_path)
    parser = ReplyParser(chat)
    write = partial(parser.write_call, chat)
    build = partial(call_grammar, write, Vocabulary(chat))
    schemas = {"find": schema_of(FLAT, "word", "count"), "find_all": schema_of({})}
    schemas["convert"] = schema_of(NESTED)
    if name in ("gemma4", "qwen-xml"):  # They do not write a list as JSON.
        with pytest.raises(
            YetoError, match="call of convert cannot be enforced.*lists and objects"
        ):
            build({"convert": schemas.pop("convert")})
    tokenizer = LLTokenizer(chat.tokenizer.backend.to_str(), eos_token=chat.stop_ids)
    start = LLMatcher(tokenizer, build(schemas), log_level=0)

    def accepts(tool, arguments):
        matcher = start.deep_copy()
        return (
            matcher.consume_tokens(chat.encode(write(tool, arguments))) and matcher.is_accepting()
        )

    assert accepts("find", GOOD) and accepts("find", {"word": "a", "count": 1})
    assert accepts("find_all", {}) and not accepts("other", {})
    assert not accepts("find", {"word": "a"}) and not any(accepts("find", GOOD | b) for b in BAD)
    assert accepts("convert", {"units": ["k", "km"]}) == ("convert" in schemas)

    tools = [{"function": {"name": key, "parameters": one}} for key, one in schemas.items()]
    called, think = set(), chat.tokenizer.backend.token_to_id("[THINK]")  # Mistral's is special.
    for seed in range(40):
        matcher, ids, dice = start.deep_copy(), [], random.Random(seed)
        while not matcher.is_stopped():
            allowed = np.frombuffer(matcher.compute_logit_bias(), np.uint8).nonzero()[0]
            ids.append(int(dice.choice(allowed[allowed != think])))
            assert matcher.consume_token(ids[-1]), matcher.get_error()
        text = chat.decode(ids, special=True)
        calls = parser.parse("", text, tools).calls
        assert len(calls) == 1, (seed, text)
        jsonschema.validate(calls[0].arguments, schemas[calls[0].name])
        called.add(calls[0].name)
    assert called == schemas.keys()
