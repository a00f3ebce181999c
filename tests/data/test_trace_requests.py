# SPDX-License-Identifier: Apache-2.0
"""Goal: each trained turn follows exactly the messages and tools that the API server makes of the
request that the client sent for it.

Method: the real Codex and Claude Code talk to a scripted teacher, which keeps their requests. The
real executable ($YETO_BIN) converts their logs with default flags.
"""

import base64
import json
import os
import subprocess

import pytest
from shared.agents.clients import Workspace
from shared.agents.tasks import AGENTS, FILE, PROJECT, SCRIPTS, compaction, rejected_calls, teach
from shared.agents.teacher import Call, Teacher, Turn

from yeto.rl.agents.apis.messages import Messages
from yeto.rl.agents.apis.responses import Responses

slow = pytest.mark.slow(reason="runs a real client")
PIXEL = base64.b64decode(
    "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mP8z8BQDwAEhQGAhKmMIQAAAABJRU5ErkJggg=="
)


@pytest.fixture
def workspace(tmp_path):
    with Workspace(tmp_path) as made:
        yield made


def trained_requests(workspace, agent, requests):
    """The numbers of the requests whose answers are trained."""
    rows, tools = workspace.home / "rows.jsonl", workspace.home / "request.json"
    command = [os.environ["YETO_BIN"], "codex-traces", *workspace.logs(agent.client), "--out", rows]
    if agent.model == "gpt-5.5":  # The one model of Codex whose tools are not in the log.
        tools.write_text(json.dumps(requests[0]))
        command += ["--tools", tools]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0 and "warning" not in done.stdout, done.stdout + done.stderr
    read = [(Responses if "input" in body else Messages)(body, {}).request for body in requests]
    served = [json.dumps([one.messages, one.tools], indent=0) for one in read]
    numbers = []
    for row in map(json.loads, rows.read_text().splitlines()):
        assert row["metadata"]["model"] == requests[-1]["model"]
        for index, message in enumerate(row["messages"]):
            if message["role"] == "assistant" and message.pop("train", True):
                prompt = json.dumps([row["messages"][:index], row["tools"]], indent=0)
                closest = max(served, key=lambda one: len(os.path.commonprefix([one, prompt])))
                assert prompt.splitlines() == closest.splitlines()
                numbers.append(served.index(prompt))
    return sorted(numbers)


@pytest.mark.parametrize(
    ("name", "script"),
    [
        pytest.param(name, one, marks=() if one is rejected_calls and "5" not in name else slow)
        for one in SCRIPTS
        for name in AGENTS
    ],
)
def test_a_trained_turn_has_the_prompt_of_its_request(workspace, name, script):
    agent = AGENTS[name]
    requests = teach(workspace, agent, script(agent, workspace.project / FILE))
    untrained = {rejected_calls: [0, 1], compaction: [3]}.get(script, [])
    expected = [number for number in range(len(requests)) if number not in untrained]
    assert trained_requests(workspace, agent, requests) == expected


def play(workspace, agent, turns, prompts, model=None):
    workspace.write_project(PROJECT)
    (workspace.project / "sub").mkdir()
    (workspace.project / "sub/CLAUDE.md").write_text("Use tabs here.\n")
    (workspace.project / "sub/a.py").write_text("a = 1\n")
    (workspace.project / "pixel.png").write_bytes(PIXEL)
    teacher = Teacher(workspace, turns)
    for index, prompt in enumerate(prompts):
        workspace.ask(agent.client, teacher.command(agent.client, model), prompt, index > 0)
    assert not teacher.turns
    return trained_requests(workspace, agent, teacher.requests)


@slow
@pytest.mark.parametrize("model", [None, "claude-sonnet-4-5"])
def test_what_claude_code_adds_to_its_requests_is_in_the_rows(workspace, model):
    """The default model gets reminders as system messages, and older ones inside tool outputs."""

    def turn(name, **arguments):
        return Turn(calls=(Call(name, arguments),))

    reads = [
        Call("Read", {"file_path": str(workspace.project / n)}) for n in ("sub/a.py", "pixel.png")
    ]
    turns = [
        turn("ToolSearch", query="select:NotebookEdit"),
        Turn("Both.", tuple(reads)),
        turn("Skill", skill="simplify"),
        turn("Bash", command="python3 -c 1"),  # Nobody is there to approve it.
        turn("Bash", command=f"cd {workspace.project} && ls missing"),
        turn("Bash", command="echo '  indented  '"),
        turn("Agent", description="Look", prompt="Look around.", run_in_background=False),
        Turn("The subagent saw nothing."),
        Turn("\n\nDone. \n"),
        Turn("Simplified."),
        Turn("<summary>Nothing changed.</summary>"),
        Turn("Goodbye."),
    ]
    prompts = [f"Look at @{FILE} please.\n", "/simplify now", "/compact", "Thanks."]
    trained = play(workspace, AGENTS["claude"], turns, prompts, model)
    assert trained == [0, 1, 2, 4, 5, 6, 7, 8, 9, 11]


@slow
def test_hooks_and_a_request_that_follows_a_result_are_in_the_rows(workspace):
    agent, events = AGENTS["claude"], ("SessionStart", "UserPromptSubmit", "PostToolUse")
    hooks = {}
    for event in events:
        output = {"hookSpecificOutput": {"hookEventName": event, "additionalContext": "Hint.\n"}}
        command = f"printf %s '{json.dumps(output)}'"
        hooks[event] = [{"hooks": [{"type": "command", "command": command}]}]
    (workspace.home / ".claude").mkdir()
    (workspace.home / ".claude/settings.json").write_text(json.dumps({"hooks": hooks}))
    teacher = Teacher(workspace, [Turn(calls=(agent.run("ls"),)), Turn("Done.")])
    workspace.shell(f"{teacher.command(agent.client)} --max-turns 1 --print First")
    workspace.ask(agent.client, teacher.command(agent.client), "Second", resume=True)
    assert trained_requests(workspace, agent, teacher.requests) == [0, 1]


@slow
def test_what_codex_does_to_tool_outputs_is_in_the_rows(workspace):
    scripts = [
        '// @exec: {"max_output_tokens": 40000}\ntext("é12345\\n".repeat(15000)); text("more")',
        'image((await tools.view_image({path: "pixel.png"})).image_url)',
        "text((",
        "await tools.missing({})",
        "await tools.exec_command({wrong: 1})",
        'await tools.apply_patch("no patch")',
        'notify("halfway"); text("finished")',
        'text((await tools.exec_command({cmd: "ls missing"})).output)',
    ]
    turns = [*(Turn(calls=(Call("exec", script),)) for script in scripts), Turn("Done.")]
    assert play(workspace, AGENTS["codex"], turns, ["Look around."]) == [0, 1, 6, 7, 8]
