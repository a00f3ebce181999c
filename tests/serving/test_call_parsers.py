# SPDX-License-Identifier: Apache-2.0
"""The commands for vLLM and SGLang name a parser that reads the calls of the result's template."""

import json

import numpy as np
import pytest
from safetensors.numpy import save_file
from shared.data.encoders import MIXED, PLAIN, encoder
from shared.models.chat_fixtures import make_tokenizer
from shared.serving.calls import READ, SHELL, TOOLS, calling, generated_text, published_tokenizer
from shared.serving.programs import card_command, parsed_calls

from yeto import _core

STARTS = {"vllm": "vllm serve", "sglang": "python -m"}
# Published templates, and the servers that have no parser for them.
TEMPLATES = {
    "Qwen-Qwen2.5-7B-Instruct": (),
    "Qwen-Qwen3-0.6B": (),
    "Qwen3-Coder": (),
    "Qwen3.5-4B": (),
    "NVIDIA-Nemotron-3-Nano-30B-A3B-BF16": (),
    "ibm-granite-granite-4.0": (),
    "GLM-4.6": (),
    "GLM-4.7-Flash": (),
    "google-gemma-4-31B-it": (),
    "ByteDance-Seed-OSS": ("sglang",),
    "MiniMax-M2": (),
    "moonshotai-Kimi-K2": (),
    "deepseek-ai-DeepSeek-R1-Distill-Qwen-32B": (),
    "deepseek-ai-DeepSeek-V3.1": (),
    "deepseek-ai-DeepSeek-V3.2": (),
    "mistralai-Mistral-Nemo-Instruct-2407": ("sglang",),
    "Mistral-Small-3.2-24B-Instruct-2506": ("vllm", "sglang"),
    "mistralai-Ministral-3-14B-Reasoning-2512": (),
    "meta-llama-Llama-3.1-8B-Instruct": (),
    "Apertus-8B-Instruct": ("vllm", "sglang"),
}
OPENS_THINKING = "MiniMax-M2", "deepseek-ai-DeepSeek-R1-Distill-Qwen-32B"


def write_card(folder):
    save_file({"weight": np.zeros(1)}, folder / "model.safetensors")
    _core.seal(str(folder), json.dumps({"schema": "yeto.manifest/1", "kind": "model"}))
    return (folder / "MODEL_CARD.md").read_text()


def flag(command, name):
    return command[command.index(name) + 1] if name in command else None


@pytest.mark.slow(reason="imports a server")
@pytest.mark.parametrize("engine", STARTS)
def test_the_named_parser_returns_the_trained_call(engine, tmp_path):
    cases, expected = [], []
    for name, unsupported in TEMPLATES.items():
        tokenizer = published_tokenizer(name, tmp_path / name)
        card = write_card(tmp_path / name)
        command = card_command(tmp_path / name, STARTS[engine])
        parser = flag(command, "--tool-call-parser")
        assert (parser is None) == (engine in unsupported), name
        assert ("tool calls will not work" in card) == bool(unsupported), name
        case = dict(folder=tmp_path / name, parser=parser)
        case["reasoning"] = flag(command, "--reasoning-parser")
        for call in (READ, SHELL) if parser else ():
            text = generated_text(tokenizer, calling(call))
            # These prompts open a block that their templates leave out of a finished turn.
            closing = "</think>" * (name in OPENS_THINKING)
            cases.append(case | {"text": closing + text})
            expected.append([call])
    found = parsed_calls(engine, cases, TOOLS)
    wrong = [one for one in zip(cases, found, expected, strict=True) if one[1] != one[2]]
    assert not wrong, "\n".join(map(str, wrong))


@pytest.mark.parametrize(
    ("shape", "vllm_flags", "sglang_flags"),
    [
        ("chatml", "", ""),
        (
            "qwen",
            "--enable-auto-tool-choice --tool-call-parser hermes --reasoning-parser qwen3",
            "--tool-call-parser hermes --reasoning-parser qwen3",
        ),
    ],
)
def test_the_flags_follow_the_template(shape, vllm_flags, sglang_flags, tmp_path):
    make_tokenizer(shape).save_pretrained(tmp_path)
    assert "Note" not in write_card(tmp_path)
    assert card_command(tmp_path, "vllm serve")[3:] == vllm_flags.split()
    assert card_command(tmp_path, "python -m")[5:] == sglang_flags.split()


@pytest.mark.parametrize(("shape", "parser"), [("qwen", "qwen3"), ("glm", "glm45")])
@pytest.mark.parametrize("fit", [PLAIN, MIXED])
def test_only_a_result_that_thinks_gets_a_reasoning_parser(shape, parser, fit, tmp_path):
    tokenizer = make_tokenizer(shape)
    tokenizer.chat_template = encoder(shape, template_fit=fit).template.source
    tokenizer.save_pretrained(tmp_path)
    assert ("--reasoning off" in write_card(tmp_path)) == (fit == PLAIN)
    for start in STARTS.values():
        named = flag(card_command(tmp_path, start), "--reasoning-parser")
        assert named == (None if fit == PLAIN else parser)


def test_the_card_says_that_calls_of_an_unknown_format_will_not_work(tmp_path):
    make_tokenizer("chatml").save_pretrained(tmp_path)
    template = "{% for m in messages %}{{ m.content }}CALL {{ m.tool_calls }}{% endfor %}"
    (tmp_path / "chat_template.jinja").write_text(template)
    assert "tool calls will not work in vLLM and SGLang" in write_card(tmp_path)
    assert "--tool-call-parser" not in card_command(tmp_path, "vllm serve")
