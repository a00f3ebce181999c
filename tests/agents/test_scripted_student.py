# SPDX-License-Identifier: Apache-2.0
"""A model that has learned a client's log perfectly does the task in the real client.

Yeto converts, trains and serves with default flags, except for the tools of gpt-5.5. Only the
generated tokens are scripted.
"""

import json
from dataclasses import dataclass
from pathlib import Path

import pytest
from shared.agents.clients import Workspace
from shared.agents.rounds import Lesson, Outcome, record, repeat
from shared.agents.tasks import AGENTS, FILE, two_prompts
from shared.agents.teacher import Teacher
from shared.agents.tiny import compact_tokenizer, write_model


@dataclass(frozen=True)
class Round:
    lesson: Lesson
    outcome: Outcome
    settings_before: dict[Path, str]
    settings_after: dict[Path, str]


def write_settings(workspace):
    """The user's usual provider, which has no answers. The printed commands must override it."""
    url = Teacher(workspace).url
    settings = {
        workspace.home / ".codex/config.toml": (
            f'model_provider = "own"\nmodel_providers.own = {{name = "own", base_url = "{url}"}}\n'
        ),
        workspace.home / ".claude/settings.json": json.dumps(
            {"model": "haiku", "env": {"ANTHROPIC_BASE_URL": url}}
        ),
    }
    for path, text in settings.items():
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    return settings


def run_rounds(folder, names):
    with Workspace(folder) as workspace:
        agents, file = [AGENTS[name] for name in names], workspace.project / FILE
        lessons = [record(workspace, agent, two_prompts(agent, file)) for agent in agents]
        tokenizer = compact_tokenizer([lesson.requests[-1] for lesson in lessons])
        before = write_settings(workspace)
        flags = []
        if names == ["codex-gpt-5.5"]:  # Codex does not log this model's tools.
            (folder / "request.json").write_text(json.dumps(lessons[0].requests[0]))
            flags = [f"--tools={folder / 'request.json'}"]
        outcomes = repeat(workspace, lessons, write_model(folder / "run/base", tokenizer), *flags)
    after = {path: path.read_text() for path in before}
    return [Round(*one, before, after) for one in zip(lessons, outcomes, strict=True)]


@pytest.fixture(scope="module")
def default_models(tmp_path_factory):
    names = ["codex", "claude"]
    return dict(zip(names, run_rounds(tmp_path_factory.mktemp("agents"), names), strict=True))


_OWN_RUN = pytest.mark.slow(
    reason="another model of the same client needs a training run of its own"
)


@pytest.fixture(
    scope="module", params=["codex", "claude", pytest.param("codex-gpt-5.5", marks=_OWN_RUN)]
)
def done(request, tmp_path_factory):
    if AGENTS[request.param].model:
        return run_rounds(tmp_path_factory.mktemp("agents"), [request.param])[0]
    return request.getfixturevalue("default_models")[request.param]


def test_the_file_on_disk_is_edited(done):
    assert done.outcome.edited == done.lesson.session.edited


def test_the_client_runs_every_trained_call(done):
    calls = sum(len(turn.calls) for turn in done.lesson.session.turns)
    assert done.outcome.calls_run == done.outcome.calls == calls


def test_each_turn_is_served_with_its_trained_tokens(done):
    assert len(done.outcome.trained) == len(done.lesson.session.turns)
    for served, trained in zip(done.outcome.served, done.outcome.trained, strict=True):
        assert served == trained


def test_the_users_settings_are_not_changed(done):
    assert done.settings_after == done.settings_before
