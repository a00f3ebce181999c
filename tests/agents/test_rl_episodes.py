# SPDX-License-Identifier: Apache-2.0
"""An RL episode in a real client costs the tokens of one conversation."""

import asyncio
import json

import pytest
from shared.agents.clients import Workspace
from shared.agents.tasks import AGENTS, FILE, PROJECT
from shared.agents.teacher import Call
from shared.rl.rl_agent_fixtures import (
    ScriptedEngine,
    agent_options,
    assert_exact,
    make_chat,
    run_episodes,
)

from yeto.rl.agents._access import Address
from yeto.rl.user import user_code

pytestmark = pytest.mark.slow(reason="long sessions of the real clients")

EDITS = 10
COMMANDS = {
    "claude": "ANTHROPIC_BASE_URL={url} ANTHROPIC_API_KEY=made-up claude",
    "codex": "codex -c model_provider=yeto -c "
    """'model_providers.yeto={{name="yeto",base_url="{url}",wire_api="responses"}}'""",
}


def written(call: Call) -> str:
    arguments = {"input": call.input} if isinstance(call.input, str) else call.input
    text = json.dumps({"name": call.name, "arguments": arguments})
    return f"<tool_call>\n{text}\n</tool_call><|im_end|>"


@pytest.mark.parametrize("name", COMMANDS)
def test_thirteen_turns_are_one_sequence(name, tmp_path, monkeypatch):
    """Some versions of Claude Code send an edit back with defaults, and a command without `cd`."""
    agent, chat = AGENTS[name], make_chat("qwen")
    with Workspace(tmp_path) as workspace:
        workspace.write_project(PROJECT)
        file = workspace.project / FILE
        calls = [agent.read(file), agent.run(f"cd {workspace.project} && ls")]
        calls += [agent.edit(file, f"items = {n}", f"items = {n + 1}") for n in range(5, 5 + EDITS)]
        engine = ScriptedEngine(chat, [*map(written, calls), "Done.<|im_end|>"])

        async def play(base_url, prompt, metadata):
            command = COMMANDS[name].format(url=base_url)
            await asyncio.to_thread(workspace.ask, agent.client, command, "Count the items up.")
            return 1.0

        monkeypatch.setattr(user_code, "load", lambda _: play)
        monkeypatch.setattr(Address, "bind", lambda _: workspace.listen())
        # This tokenizer has about one token for each byte.
        limits = dict(rollout_max_prompt_len=100_000, rollout_max_response_len=20_000)
        (episode,) = run_episodes(
            chat, engine, agent_options(custom_agent_function_path="a:b", **limits)
        )
        assert f"items = {5 + EDITS}" in file.read_text()
    assert (episode.error, episode.finish, episode.text) == ("", "stop", "Done.")
    assert len(episode.samples) == 1
    assert_exact(episode, engine)
