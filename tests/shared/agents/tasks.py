# SPDX-License-Identifier: Apache-2.0
"""Sessions in which a client reads and edits a small project with its own tools.

To write each session's log and requests into a folder, run this in tests/:

    python -m shared.agents.tasks FOLDER [SESSION ...]
"""

import json
import shutil
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from shared.agents.clients import CLAUDE, CODEX, Client, Workspace
from shared.agents.teacher import Call, Teacher, Turn

RULES = "# The shop\n\nRead a file before you edit it.\n"
FILE = "limits.py"
PROJECT = {"AGENTS.md": RULES, "CLAUDE.md": RULES, FILE: "items = 5\ndays = 30\n"}
FIRST_PROMPT = f"Raise the limit of items in {FILE} to 8."
SECOND_PROMPT = "Now cut the days to 14."


def _patch(old: str, new: str) -> str:
    return f"*** Begin Patch\n*** Update File: {FILE}\n@@\n-{old}\n+{new}\n*** End Patch\n"


@dataclass(frozen=True)
class Agent:
    """A client with a model, which decides what tools it has."""

    client: Client
    model: str | None
    read: Callable[[Path], Call]
    edit: Callable[[Path, str, str], Call]
    run: Callable[[str], Call]


def _script(command: str) -> Call:
    return Call("exec", f"text((await tools.exec_command({{cmd: {json.dumps(command)}}})).output)")


AGENTS = {
    "codex": Agent(
        CODEX,
        None,
        read=lambda path: _script(f"cat {path.name}"),
        edit=lambda _, old, new: Call(
            "exec", f"text(await tools.apply_patch({json.dumps(_patch(old, new))}))"
        ),
        run=_script,
    ),
    "codex-gpt-5.5": Agent(
        CODEX,
        "gpt-5.5",
        read=lambda path: Call("exec_command", {"cmd": f"cat {path.name}"}),
        edit=lambda _, old, new: Call("apply_patch", _patch(old, new)),
        run=lambda command: Call("exec_command", {"cmd": command}),
    ),
    "claude": Agent(
        CLAUDE,
        None,
        read=lambda path: Call("Read", {"file_path": str(path)}),
        edit=lambda path, old, new: Call(
            "Edit", {"file_path": str(path), "old_string": old, "new_string": new}
        ),
        run=lambda command: Call("Bash", {"command": command}),
    ),
}


@dataclass(frozen=True)
class Session:
    prompts: list[str]
    turns: list[Turn]
    edited: str  # The text of FILE afterwards.


def one_edit(agent: Agent, path: Path) -> Session:
    turns = [
        Turn("I will read the file first.", (agent.read(path),)),
        Turn(calls=(agent.edit(path, "items = 5", "items = 8"),)),
        Turn("The limit is now 8."),
    ]
    return Session([FIRST_PROMPT], turns, "items = 8\ndays = 30\n")


def two_prompts(agent: Agent, path: Path) -> Session:
    turns = [
        *one_edit(agent, path).turns,
        Turn(calls=(agent.edit(path, "days = 30", "days = 14"),)),
        Turn("I will check both.", (agent.run(f"grep items {FILE}"), agent.run(f"wc -l {FILE}"))),
        Turn("It is now 14 days."),
    ]
    return Session([FIRST_PROMPT, SECOND_PROMPT], turns, "items = 8\ndays = 14\n")


def rejected_calls(agent: Agent, path: Path) -> Session:
    """The teacher calls a tool that does not exist, and a real one with wrong arguments."""
    session = one_edit(agent, path)
    wrong = Call("open_file", {"path": FILE}), Call(agent.read(path).name, {"file": FILE})
    return replace(session, turns=[*(Turn(calls=(call,)) for call in wrong), *session.turns])


def compaction(agent: Agent, path: Path) -> Session:
    """The context is full after the first prompt, so the client asks for a summary."""
    session = two_prompts(agent, path)
    read, edit, answer, *rest = session.turns
    summary = Turn(f"<summary>The limit of items in {FILE} was raised to 8.</summary>")
    full = replace(answer, context_tokens=990_000)
    return replace(session, turns=[read, edit, full, summary, read, *rest])


SCRIPTS = one_edit, two_prompts, rejected_calls, compaction


def play(workspace: Workspace, client: Client, command: str, session: Session) -> str:
    """Gives the session's prompts to the client in a fresh project. Returns the text of FILE."""
    workspace.write_project(PROJECT)
    for index, prompt in enumerate(session.prompts):
        workspace.ask(client, command, prompt, resume=index > 0)
    return (workspace.project / FILE).read_text()


def teach(workspace: Workspace, agent: Agent, session: Session) -> list[dict]:
    """Plays the session against the teacher, so the client writes a log. Returns its requests."""
    teacher = Teacher(workspace, session.turns)
    edited = play(workspace, agent.client, teacher.command(agent.client, agent.model), session)
    assert (edited, teacher.turns) == (session.edited, []), teacher.requests[-1]
    return teacher.requests


def write_samples(folder: Path, names: list[str]) -> None:
    cases = {f"{name}-{one.__name__}": (AGENTS[name], one) for one in SCRIPTS for name in AGENTS}
    for name in names or cases:
        agent, script = cases[name]
        with Workspace(folder / name) as workspace:
            requests = teach(workspace, agent, script(agent, workspace.project / FILE))
            (folder / name / "requests.json").write_text(json.dumps(requests, indent=1))
            shutil.copy(*workspace.logs(agent.client), folder / name / "log.jsonl")


if __name__ == "__main__":
    write_samples(Path(sys.argv[1]).resolve(), sys.argv[2:])
