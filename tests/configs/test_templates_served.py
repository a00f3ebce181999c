# SPDX-License-Identifier: Apache-2.0
"""A result that was trained with a named template is prompted as in training."""

import json
import os

import pytest
from shared.serving.programs import Served, isolated, llama_cpp, merge, train, transformers5
from shared.serving.tiny import bpe_model, memorize, topic_rows

pytestmark = pytest.mark.slow(reason="trains, converts and serves a model")


def test_servers_evaluation_and_branches_use_the_named_template(tmp_path):
    rows = topic_rows()
    base = bpe_model(tmp_path / "base")
    flags = ["--conventions=llama-factory", "--chat-template=qwen3", "--overlong=turns"]
    flags += ["--template-arg=enable_thinking=false", "--template-arg=default_system=Sort it."]
    adapter = memorize(base, rows, *flags)
    served = Served(tmp_path / "merged", merge(adapter, tmp_path / "merged", "--gguf=f16")["gguf"])
    questions = [row[:-1] for row in rows]
    replies = transformers5(served, questions)
    assert [reply.text for reply in replies] == [row[-1]["content"] for row in rows]
    assert llama_cpp(served, questions) == replies

    data = tmp_path / "rows.jsonl"
    command = [os.environ["YETO_BIN"], "eval", adapter, f"--data={data}", "-o", "json"]
    report = json.loads(isolated(*command, "--max-new-tokens=8", YETO_HOME=tmp_path / "home"))
    assert report["metrics"]["exact_match"]["result"]["value"] == 1

    inline = "{# Two\n/lines #}" + (adapter / "chat_template.jinja").read_text()
    flags = [f"--branch-from={adapter}", "--epochs=1", f"--chat-template={inline}"]
    branch = train(base, data, tmp_path / "branch", *flags)
    assert (branch / "chat_template.jinja").read_text().endswith(inline)
