# SPDX-License-Identifier: Apache-2.0
"""The commands of docs/guide/coding_agents.md, with the real clients.

Nothing is scripted but the teacher. A tiny random model memorizes one task with default flags.
"""

import re
import subprocess
from dataclasses import replace

import pytest
from shared.agents.clients import Workspace
from shared.agents.tasks import AGENTS, FILE, FIRST_PROMPT, PROJECT, one_edit, teach
from shared.agents.tiny import compact_tokenizer, write_model
from shared.runs.doc_page import DocPage, matches
from shared.runs.lab import kill_all

CLIENTS = {"Codex": AGENTS["codex"], "Claude Code": AGENTS["claude"]}
SESSIONS = 31  # Of each client. Up to 63 rows are trained one at a time, which gives most steps.
# Random attention over a whole prompt is too blurred to tell the turns apart after so few steps.
SHORT_ATTENTION = dict(use_sliding_window=True, sliding_window=32, max_window_layers=0)


@pytest.fixture
def workspace(tmp_path):
    with Workspace(tmp_path / "user") as made:
        yield made
    kill_all(f"YETO_HOME={tmp_path}/")


def write_logs(workspace, agent):
    """Returns the client's last request."""
    task = one_edit(agent, workspace.project / FILE)
    for number in range(SESSIONS):  # Equal sessions would give one row.
        session = replace(task, prompts=[f"Ticket {number}: {FIRST_PROMPT}"])
        requests = teach(workspace, agent, session)
    return requests[-1]


@pytest.mark.slow(reason="records 62 sessions of the real clients, and trains on them")
@pytest.mark.timeout(1800)
def test_a_model_trained_on_logs_edits_a_file_in_both_clients(workspace, tmp_path):
    requests = [write_logs(workspace, agent) for agent in CLIENTS.values()]
    tokenizer = compact_tokenizer(requests)
    tokenizer.add_tokens([str(workspace.project)])  # A long path would fill the attention window.
    model = write_model(tmp_path / "base", tokenizer, **SHORT_ATTENTION)
    variables = dict(MODEL=str(model), HOME=str(workspace.home))
    page = DocPage("guide/coding_agents.md", tmp_path / "empty", **variables)
    page.text = page.text.replace("local:1xh100", "local:1xcpu")
    page.wrapper = workspace.inside
    *steps, (serve, announcement) = page.commands()
    for command, shown in steps:
        page.expect(command, shown)

    line = [*workspace.inside, *serve.split()]
    server = subprocess.Popen(
        line, cwd=page.folder, env=page.env, stdout=subprocess.PIPE, text=True
    )
    workspace.enter_context(server)
    workspace.callback(server.terminate)
    printed = "".join(server.stdout.readline() for _ in announcement.splitlines())
    assert matches(announcement, printed), printed

    for name, agent in CLIENTS.items():
        command = re.search(f"connect {name} with:\n(.*)", printed)[1]
        arguments = re.search(rf"\| {name} \| `(.*)` \|", page.text)[1]
        # The model has seen no prompt without a ticket, and is too small to generalize.
        arguments = arguments.replace(FIRST_PROMPT, f"Ticket {SESSIONS}: {FIRST_PROMPT}")
        workspace.write_project(PROJECT)
        done = workspace.shell(f"{command} {arguments}")
        file = workspace.project / FILE
        task = one_edit(agent, file)
        assert file.read_text() == task.edited, done.stdout + done.stderr
        assert (done.returncode, done.stdout.strip()) == (0, task.turns[-1].text), done.stderr
