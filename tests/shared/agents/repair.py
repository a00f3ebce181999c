# SPDX-License-Identifier: Apache-2.0
"""Plays examples/rl/repair with a real client, against a policy that makes scripted calls."""

import json
import sys
from pathlib import Path
from unittest.mock import patch

from shared.agents.tasks import AGENTS
from shared.agents.teacher import Call
from shared.engine_envs import install
from shared.rl.rl_agent_fixtures import EXAMPLES, run_episodes
from yeto.learner.options import parse

EXAMPLE = EXAMPLES / "repair"
TASK = json.loads((EXAMPLE / "tasks.jsonl").read_text().splitlines()[0])
PROGRAM = Path("/project/program.py")


def run(client: str, command: str) -> Call:
    return AGENTS["claude" if client == "claude" else "codex-gpt-5.5"].run(command)


def edit(client: str, old: str, new: str) -> Call:
    if client == "claude":
        return AGENTS[client].edit(PROGRAM, old, new)
    return run(client, f"sed -i 's/{old}/{new}/' {PROGRAM.name}")


def long_repair(client: str) -> list[Call]:
    """Thirteen calls. Only the last edit is right."""
    read = AGENTS[client].read(PROGRAM) if client == "claude" else run(client, f"cat {PROGRAM}")
    check = "cd /project && python3 -c 'import program; print(program.median([4, 1, 3, 2]))'"
    calls, wrong = [read], "+ 1"
    for guess in "+ 0", "- 4", "- 3", "- 2", "- 0", "- 1":
        calls += [edit(client, f"middle {wrong}", f"middle {guess}"), run(client, check)]
        wrong = guess
    return calls


def as_json(call: Call) -> str:
    """As Qwen3 writes it."""
    text = json.dumps({"name": call.name, "arguments": call.input})
    return f"<tool_call>\n{text}\n</tool_call><|im_end|>"


def play(client: str, chat, engine, *flags: str):
    agent = f"--custom-agent-function-path={EXAMPLE}/agent.py:{client}"
    options = parse(["--training-mode=rl", "--model=m", "--data=d", "--check", agent, *flags])
    with patch.object(sys, "path", [*sys.path, str(install("agents"))]):
        (episode,) = run_episodes(chat, engine, options, TASK, prompt=TASK["prompt"])
    return episode
