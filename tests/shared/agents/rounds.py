# SPDX-License-Identifier: Apache-2.0
"""The way from a client's log back into the client: convert, train, serve, and repeat the task."""

import json
import os
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tokenizers import Tokenizer

from shared.agents.clients import Client, Workspace
from shared.agents.student import VOLATILE, Student, TrainedTurn, trained_turns
from shared.agents.tasks import Agent, Session, play, teach
from shared.serving.programs import isolated, train


@contextmanager
def serve(workspace: Workspace, result: Path, *flags: str) -> Iterator[dict[str, str]]:
    """Runs `yeto serve` in the workspace. Yields the command that it prints for each client."""
    command = [*workspace.inside, os.environ["YETO_BIN"], "serve", result, *flags, "-o", "json"]
    env = os.environ | {"HOME": str(workspace.home), "HF_HUB_OFFLINE": "1"}
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as server:
        try:
            yield _first_json(server)["commands"]
        finally:
            server.terminate()


def _first_json(server: subprocess.Popen[str]) -> dict:
    text = ""
    for line in server.stdout:
        text += line
        if line[0] != " " and line.endswith("}\n"):
            break
    assert '"commands"' in text, text
    return json.loads(text)


def _call_results(log: Path) -> Counter[str]:
    """What the client's tools returned, in either client's log."""
    results = []
    for record in map(json.loads, log.read_text().splitlines()):
        if record["type"] == "response_item" and "output" in record["payload"]:
            results.append(record["payload"]["output"])
        elif record["type"] == "user" and isinstance(blocks := record["message"]["content"], list):
            results += [one["content"] for one in blocks if one["type"] == "tool_result"]
    return Counter(VOLATILE.sub("", json.dumps(one)) for one in results)


@dataclass(frozen=True)
class Lesson:
    """A session that a client did with the teacher."""

    client: Client
    session: Session
    requests: list[dict]
    log: Path


def record(workspace: Workspace, agent: Agent, session: Session) -> Lesson:
    before = set(workspace.logs(agent.client))
    requests = teach(workspace, agent, session)
    (log,) = set(workspace.logs(agent.client)) - before
    return Lesson(agent.client, session, requests, log)


@dataclass(frozen=True)
class Outcome:
    """Of a lesson that the client did again with the student."""

    edited: str  # The file on disk.
    calls: int
    calls_run: int  # Those that returned what they had returned to the teacher.
    trained: list[list[str]]  # For each turn, the tokens of its prompt, without volatile values.
    served: list[list[str]]


def _train(
    lessons: list[Lesson], base: Path, adapter: Path, *flags: str
) -> list[list[TrainedTurn]]:
    """Converts and trains. Returns the turns of each lesson, as the run's token cache has them."""
    rows = adapter.with_suffix(".jsonl")
    logs = [lesson.log for lesson in lessons]
    isolated(os.environ["YETO_BIN"], "codex-traces", *logs, f"--out={rows}", *flags)
    train(base, rows, adapter)
    (cache,) = adapter.parent.glob("home/cache/*.ytc")
    turns = trained_turns(cache)
    ids = [json.loads(line)["metadata"]["id"] for line in rows.read_text().splitlines()]
    return [
        [turn for row, id in enumerate(ids, 1) if id in lesson.log.name for turn in turns[row]]
        for lesson in lessons
    ]


def repeat(workspace: Workspace, lessons: list[Lesson], base: Path, *flags: str) -> list[Outcome]:
    """Trains `base` on the lessons, serves the result in front of a perfect student, and does each
    lesson again. The run's files are written beside `base`. `flags` are for the converter."""
    adapter = base.with_name("adapter")
    trained = _train(lessons, base, adapter, *flags)
    student = Student(workspace, Tokenizer.from_file(str(adapter / "tokenizer.json")))
    outcomes = []
    with serve(workspace, adapter, f"--url={student.url}/v1") as commands:
        for lesson, turns in zip(lessons, trained, strict=True):
            client = lesson.client
            student.turns, student.prompts = turns, []
            before = set(workspace.logs(client))
            edited = play(workspace, client, commands[client.name], lesson.session)
            (log,) = set(workspace.logs(client)) - before
            expected = _call_results(lesson.log)
            outcome = Outcome(
                edited,
                calls=expected.total(),
                calls_run=(expected & _call_results(log)).total(),
                trained=[student.stable_tokens(turn.prompt) for turn in turns],
                served=[student.stable_tokens(prompt) for prompt in student.prompts],
            )
            outcomes.append(outcome)
    return outcomes
