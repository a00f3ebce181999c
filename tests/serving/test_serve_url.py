# SPDX-License-Identifier: Apache-2.0
"""`yeto serve --url` in front of the real servers."""

import os
from functools import partial

import pytest
from shared.serving import ask_server, programs, tiny
from shared.serving.calls import UNTIDY_TOOLS
from shared.serving.programs import Reply, Served, llama_cpp, merge, sglang, transformers5, vllm
from tokenizers import Tokenizer

pytestmark = pytest.mark.slow(reason="one more model, and servers that take a minute to start")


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
    monkeypatch.setattr(programs, "_serve", partial(programs._serve, front=front))
    assert program(merged, questions, UNTIDY_TOOLS) == expected
