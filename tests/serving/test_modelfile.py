# SPDX-License-Identifier: Apache-2.0
"""With Yeto's Modelfile, Ollama formats a conversation as the trained chat template does."""

from pathlib import Path

import pytest
from shared.models.chat_fixtures import make_tokenizer, talk
from shared.models.template_shapes import SHAPES
from shared.serving import tiny
from shared.serving.calls import TOOLS, UNTIDY_TOOLS, conversations, published_template
from shared.serving.programs import merge, ollama_responses

from yeto.gguf.modelfile import modelfile
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.text._call_format import with_call_format

AWKWARD = (
    '{% for m in messages %}{{ \'"""{{ $x \\\\ \t\u00a0\u200d🙂\' + m.role + ": " + m.content }}'
    "<|im_end|>{% endfor %}"
)
CALLS_WITH_IDS = SHAPES["qwen"].template.replace(
    "call.function.name", "call.function.name + call.id"
)


def chat_of(folder, shape="chatml", template=None):
    make_tokenizer(shape).save_pretrained(folder)
    return ChatTokenizer(folder, template)


@pytest.fixture(scope="module")
def gguf_file(tmp_path_factory):
    folder = tmp_path_factory.mktemp("modelfile")
    model = tiny.gemma_model(folder / "model")
    return Path(merge(model, folder / "out", "--gguf=f16", "--gguf-check=0")["gguf"]["file"])


def expect_prompts_of_training(gguf_file, chats, requests):
    modelfiles = {name: gguf_file.with_name(name) for name in chats}
    for name, chat in chats.items():
        modelfiles[name].write_text(modelfile(gguf_file.name, chat, "", {}, seq_len=8192)[0])
    requests = [request | {"_debug_render_only": True} for request in requests]
    for request, response in zip(requests, ollama_responses(modelfiles, requests), strict=True):
        expected = chats[request["model"]].render(request["messages"], request.get("tools"))
        assert response["_debug_info"]["rendered_template"] == expected


@pytest.mark.slow(reason="converts a model, and starts Ollama")
def test_ollama_renders_the_prompts_of_training(gguf_file, tmp_path):
    chats = {shape: chat_of(tmp_path / shape, shape) for shape in SHAPES}
    chats["awkward"] = chat_of(tmp_path / "awkward", template=AWKWARD)
    requests = []
    for name in chats:
        talks = [talk("a"), talk("a", system="s"), talk(*"abcde")]
        if name != "mistral":  # It moves the system message to the last turn, which gets a note.
            talks.append(talk(*"abc", system="s"))
        requests += [dict(model=name, messages=one) for one in talks]
    expect_prompts_of_training(gguf_file, chats, requests)


@pytest.mark.slow(reason="converts a model, and starts Ollama")
def test_ollama_renders_tools_calls_and_results_as_in_training(gguf_file, tmp_path):
    published = {
        "qwen2.5": "Qwen-Qwen2.5-7B-Instruct",
        "qwen3": "Qwen-Qwen3-0.6B",
        "llama": "meta-llama-Llama-3.1-8B-Instruct",
        "granite": "ibm-granite-granite-4.0",
        "ministral": "mistralai-Ministral-3-14B-Reasoning-2512",
    }
    templates = {name: published_template(file) for name, file in published.items()}
    standard = {"chatml": chat_of(tmp_path / "inner").tokenizer.template}
    standard["gemma"] = published_template("google-gemma-2-2b-it")  # It has no system message.
    templates |= {name: with_call_format(text, {}) for name, text in standard.items()}
    chats = {name: chat_of(tmp_path / name, "llama", text) for name, text in templates.items()}
    requests = [
        dict(model=name, messages=messages, tools=TOOLS + UNTIDY_TOOLS * (name in standard))
        for name in chats
        for messages in conversations(parallel=name != "llama")
    ]
    expect_prompts_of_training(gguf_file, chats, requests)


@pytest.mark.parametrize(
    ("shape", "template", "note"),
    [
        ("mistral", None, "several turns with a system message"),
        ("qwen", None, "Ollama sorts parameters"),
        ("qwen", CALLS_WITH_IDS, "tool calls will not work in Ollama"),
        ("chatml", AWKWARD.replace("m.content", "m.content * 2"), "cannot be translated"),
    ],
)
def test_what_ollama_will_do_differently_gets_a_note(tmp_path, shape, template, note):
    _, notes = modelfile("model.gguf", chat_of(tmp_path, shape, template), "", {})
    assert note in notes[0]


def test_stop_token_and_sampling_defaults_are_those_of_the_model(tmp_path):
    text, notes = modelfile("model.gguf", chat_of(tmp_path), "", {"temperature": 0.6})
    assert not notes and "num_ctx" not in text and ".Tools" not in text
    for parameter in ('stop "<|im_end|>"', "repeat_penalty 1", "temperature 0.6"):
        assert f"\nPARAMETER {parameter}\n" in text


def test_ollama_gets_the_context_of_long_training_rows(tmp_path):
    text, _ = modelfile("model.gguf", chat_of(tmp_path), "", {}, seq_len=16384)
    assert "\nPARAMETER num_ctx 16384\n" in text
