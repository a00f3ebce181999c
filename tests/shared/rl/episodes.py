# SPDX-License-Identifier: Apache-2.0
"""Plays scripted episodes against an environment."""

import pytest

from shared.rl.rl_agent_fixtures import (
    ScriptedEngine,
    agent_options,
    assert_exact,
    make_chat,
    run_episodes,
)
from yeto.rl.user import user_code

END = "<|im_end|>"


def call(name, arguments):
    return f'<tool_call>{{"name": "{name}", "arguments": {arguments}}}</tool_call>'


@pytest.fixture
def play(monkeypatch):
    def run(environment, replies, columns=None, **options):
        if isinstance(environment, type):
            monkeypatch.setattr(user_code, "load", lambda name: environment)
        chat = make_chat("qwen")
        engine = ScriptedEngine(chat, [reply + END for reply in replies])
        name = environment if isinstance(environment, str) else "module:Class"
        options = agent_options(rl_env=name, rollout_max_prompt_len=2000, **options)
        (episode,) = run_episodes(chat, engine, options, columns)
        assert_exact(episode, engine)
        run.text = "".join(chat.decode(sample.ids) for sample in episode.samples)
        return episode

    return run
