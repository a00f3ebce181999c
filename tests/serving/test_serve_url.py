# SPDX-License-Identifier: Apache-2.0
"""`yeto serve --url` in front of the real servers."""

import json
import os

import jsonschema
import pytest
from shared.serving import ask_server, programs, tiny
from shared.serving.calls import UNTIDY_TOOLS
from shared.serving.programs import Reply, Served, llama_cpp, merge, sglang, transformers5, vllm
from tokenizers import Tokenizer

pytestmark = pytest.mark.slow(reason="one more model, and servers that take a minute to start")
SCHEMA = {"type": "object", "properties": {"team": {"enum": ["a", "b"]}}, "required": ["team"]}
SCHEMA["additionalProperties"] = False
ROUTE = {"type": "function", "function": {"name": "route", "parameters": SCHEMA}}
FORCED = {"tools": [ROUTE], "tool_choice": "required", "max_tokens": 200}
FORMAT = {"type": "json_schema", "json_schema": {"schema": SCHEMA}}
STRUCTURED = {"response_format": FORMAT, "tool_choice": "none", "max_tokens": 200}
SCORED = {"logprobs": True, "top_logprobs": 2, "n": 2}
# By default these servers allow any white space, with which the tiny model uses up its tokens.
COMPACT = {
    vllm: ['--structured-outputs-config={"backend": "xgrammar", "disable_any_whitespace": true}'],
    sglang: ["--constrained-json-disable-any-whitespace"],
}


@pytest.fixture(scope="module")
def merged(tmp_path_factory):
    """It marks calls with special tokens, which servers remove unless they are told not to."""
    base = tiny.bpe_model(tmp_path_factory.mktemp("url") / "base")
    file = base / "tokenizer.json"
    text = file.read_text().replace("<issue_start>", "<tool_call>")
    file.write_text(text.replace("<issue_closed>", "</tool_call>"))
    assert Tokenizer.from_file(str(file)).decode([8]) == ""
    out = base.with_name("merged")
    adapter = tiny.memorize(base, [tiny.tool_round()])
    return Served(out, merge(adapter, out, "--gguf=f16", "--gguf-check=0")["gguf"])


@pytest.mark.parametrize("program", [llama_cpp, vllm, sglang])
def test_the_trained_tool_round_is_served(merged, program, monkeypatch):
    questions = [tiny.tool_round()[:length] for length in (1, 3)]
    first, second = (one.prompt_tokens for one in transformers5(merged, questions, UNTIDY_TOOLS))
    expected = [Reply("", first, True, [("find", {"word": "my"})]), Reply("billing", second, True)]
    url = f"http://127.0.0.1:{ask_server.PORT}/v1"
    front = [os.environ["YETO_BIN"], "serve", merged.model, f"--url={url}"]
    serve, more = programs._serve, []

    def serve_more(command, requests, **variables):
        command = [word for word in command if word != "--grammar-backend=none"]
        command += COMPACT.get(program, [])
        extra = [requests[0] | FORCED, *(requests[1] | one for one in (STRUCTURED, SCORED))]
        replies = serve(command, requests + extra, front=front, **variables)
        more.extend(replies[2:])
        return replies[:2]

    monkeypatch.setattr(programs, "_serve", serve_more)
    assert program(merged, questions, UNTIDY_TOOLS) == expected
    forced, structured, scored = more
    (call,) = forced["choices"][0]["message"]["tool_calls"]
    assert call["function"]["name"] == "route"
    for text in call["function"]["arguments"], structured["choices"][0]["message"]["content"]:
        jsonschema.validate(json.loads(text), SCHEMA)
    assert len(scored["choices"]) == 2
    tokens = scored["choices"][1]["logprobs"]["content"]
    assert "".join(token["token"] for token in tokens) == "billing"
    for token in tokens:
        best, next_best = token["top_logprobs"]
        assert 0 >= token["logprob"] == best["logprob"] > next_best["logprob"]
    assert scored["usage"]["completion_tokens"] == 2 * (len(tokens) + 1)  # With the stop token.
