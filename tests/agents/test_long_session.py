# SPDX-License-Identifier: Apache-2.0
"""With the command that `yeto serve` prints, a client compacts before it outgrows the model."""

import json

import pytest
from shared.agents.clients import CLAUDE, CODEX, Workspace
from shared.agents.rounds import serve
from shared.agents.teacher import ScriptedServer
from shared.agents.tiny import write_model
from shared.models.published import download
from shared.models.template_shapes import SHAPES
from transformers import AutoTokenizer

pytestmark = pytest.mark.slow(reason="long sessions of the real clients")

CONTEXT = 40_960  # That of Qwen3.
STEPS = 8
# About 8,500 tokens, so that one step takes a conversation from far below the limit to beyond it.
COMMAND = "seq 1000 2700"
CASES = {
    "codex/gpt-5.5": (CODEX, "exec_command", {"cmd": COMMAND}),
    "claude-code/claude-opus-5-6": (CLAUDE, "Bash", {"command": COMMAND}),
    "claude-code/policy": (CLAUDE, "Bash", {"command": COMMAND}),
}


class Worker(ScriptedServer):
    """Repeats one call, and writes a summary when it is asked for one."""

    def __init__(self, workspace, tokenizer, call):
        self.tokenizer, self.call = tokenizer, call
        self.steps = self.summaries = 0
        super().__init__(workspace)

    def answer(self, path, body):
        if path == "/v1/models":
            return {"data": [{"id": "worker", "max_model_len": CONTEXT}]}
        request = self.tokenizer.decode(body["prompt"]).rpartition("<|im_start|>user")[2]
        if "CONTEXT CHECKPOINT COMPACTION" in request or "create a detailed summary" in request:
            self.summaries += 1
            text = "<summary>I am counting.</summary>"
        elif self.steps < STEPS:
            self.steps += 1
            text = f"<tool_call>\n{json.dumps(self.call)}\n</tool_call>"
        else:
            text = "All counted."
        return [{"choices": [{"text": text, "finish_reason": "stop"}]}]


@pytest.mark.parametrize("teacher", CASES)
def test_a_session_may_be_longer_than_the_context(teacher, tmp_path):
    client, name, arguments = CASES[teacher]
    tokenizer = AutoTokenizer.from_pretrained(download("HuggingFaceTB/SmolLM2-135M-Instruct"))
    tokenizer.chat_template = SHAPES["qwen"].template
    result = write_model(tmp_path / "result", tokenizer)
    (result / "yeto_manifest.json").write_text(json.dumps({"data": [{"teachers": {teacher: 1}}]}))
    with Workspace(tmp_path) as workspace:
        worker = Worker(workspace, tokenizer, {"name": name, "arguments": arguments})
        with serve(workspace, result, f"--url={worker.url}/v1") as commands:
            answer = workspace.ask(client, commands[client.name], "Count.")
    assert answer == "All counted."
    assert 0 < worker.summaries < STEPS
