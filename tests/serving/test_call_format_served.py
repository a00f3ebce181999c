# SPDX-License-Identifier: Apache-2.0
"""A model whose template has no tool calls learns the standard format, and is served with it."""

import json
import sys

import pytest
from shared.data.encoders import chat
from shared.serving import ask_server
from shared.serving.programs import isolated, merge, train
from shared.serving.tiny import gemma_model
from transformers import AutoTokenizer

from yeto.text.sample import Encoder, TextOptions
from yeto.text.tokenizer import open_tokenizer

pytestmark = pytest.mark.slow(reason="trains, converts and serves a model")

PARAMETERS = {"type": "object", "properties": {"word": {"type": "string"}}, "required": ["word"]}
FUNCTION = {"name": "find", "description": "Finds it.", "parameters": PARAMETERS}
TOOLS = [{"type": "function", "function": FUNCTION}]
CALL = {"name": "find", "arguments": {"word": "parcel"}}
SENT_CALL = {"id": "c1", "type": "function", "function": CALL | {"arguments": '{"word": "parcel"}'}}
MESSAGES = [
    {"role": "user", "content": "Help with my parcel"},
    {"role": "assistant", "content": None, "tool_calls": [SENT_CALL]},
    {"role": "tool", "content": "red", "tool_call_id": "c1"},
    {"role": "assistant", "content": "delivery"},
]


def test_the_result_has_the_prompts_of_training_and_llama_cpp_parses_its_calls(tmp_path):
    base, data = gemma_model(tmp_path / "base"), tmp_path / "rows.jsonl"
    data.write_text(json.dumps({"messages": MESSAGES, "tools": TOOLS}) + "\n")
    flags = ["--tuning=full", "--epochs=120", "--lr=3e-3", "--template-arg=enable_thinking=false"]
    result = train(base, data, tmp_path / "result", *flags)
    gguf = merge(result, tmp_path / "merged", "--gguf=f16")["gguf"]

    options = TextOptions(template_args={"enable_thinking": False})
    normalised = [MESSAGES[0], MESSAGES[1] | {"content": "", "tool_calls": [CALL]}, *MESSAGES[2:]]
    (trained,) = Encoder(open_tokenizer(str(base)), options).encode([chat(normalised, TOOLS)])
    ((ids, spans),) = trained.samples
    for folder in (result, tmp_path / "merged"):
        tokenizer = AutoTokenizer.from_pretrained(folder)
        assert tokenizer.apply_chat_template(MESSAGES, TOOLS)["input_ids"] == ids

    requests = [{"messages": MESSAGES[:end], "tools": TOOLS, "temperature": 0} for end in (1, 3)]
    command = [*gguf["server_command"], "--port", str(ask_server.PORT), "-t", "1"]
    job, replies = tmp_path / "job.json", tmp_path / "replies.json"
    job.write_text(json.dumps({"command": command, "setup": [], "requests": requests}))
    isolated(sys.executable, ask_server.__file__, job, replies)
    called, answered = responses = json.loads(replies.read_text())
    assert [one["usage"]["prompt_tokens"] for one in responses] == [one.begin for one in spans]
    (call,) = called["choices"][0]["message"]["tool_calls"]
    assert call["function"]["name"] == "find"
    assert json.loads(call["function"]["arguments"]) == CALL["arguments"]
    assert answered["choices"][0]["message"]["content"] == "delivery"
