# SPDX-License-Identifier: Apache-2.0
"""The real clients in examples/rl/repair: an episode costs the tokens of one conversation."""

import socket

import pytest
from shared.agents import repair
from shared.rl.rl_agent_fixtures import ScriptedEngine, assert_exact, make_chat

from yeto.rl.rewards import _code
from yeto.rl.rewards.conventions import Sample

pytestmark = [
    pytest.mark.slow(reason="long sessions of the real clients"),
    pytest.mark.parametrize("client", ["claude", "codex"]),
]
# This tokenizer has about one token for each byte.
LIMITS = "--rollout-max-prompt-len=100000", "--rollout-max-response-len=20000"


def play(client, calls, answer="Done."):
    chat = make_chat("qwen")
    engine = ScriptedEngine(chat, [*map(repair.as_json, calls), f"{answer}<|im_end|>"])
    episode = repair.play(client, chat, engine, *LIMITS)
    assert (episode.error, episode.finish, episode.text) == ("", "stop", answer)
    return episode, engine


def reward(episode):
    sample = Sample(repair.TASK["prompt"], episode.text, repair.TASK, metadata=episode.metadata)
    return _code.score(sample, seconds=10)["score"]


def test_fourteen_turns_are_one_sequence_and_the_repair_is_rewarded(client):
    """Some versions of Claude Code send an edit back with defaults, and a command without `cd`."""
    episode, engine = play(client, repair.long_repair(client))
    assert len(episode.samples) == 1
    assert_exact(episode, engine)
    assert reward(episode) == 1


def test_a_solution_in_the_reply_repairs_nothing(client):
    episode, _ = play(client, [], f"```python\n{repair.TASK['canonical_solution']}```")
    assert reward(episode) == 0


def test_commands_see_no_file_variable_or_server_of_the_machine(client, tmp_path, monkeypatch):
    monkeypatch.setenv("SHOP_KEY", "made-up")
    with socket.create_server(("127.0.0.1", 0)) as server:
        checks = (
            f"test -e {tmp_path}",
            'test -n "$SHOP_KEY"',
            f'python3 -c "import socket; socket.create_connection({server.getsockname()})"',
            "test -e program.py",
        )
        command = "".join(f"{one}; echo $? >> codes; " for one in checks) + "mv codes program.py"
        episode, _ = play(client, [repair.run(client, command)])
    assert episode.metadata["answer_to_grade"].split() == ["1", "1", "1", "0"]
