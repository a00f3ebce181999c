# SPDX-License-Identifier: Apache-2.0
"""Episodes with the real OpenEnv and skyrl-gym. test_rl_environments.py runs these tests in a
process that has those packages."""

import asyncio
import socket
import threading
from contextlib import contextmanager

import fastmcp
import uvicorn
from openenv.core import env_server as api

from shared.rl.episodes import END, call, play
from shared.rl.rl_agent_fixtures import QUESTION, ScriptedEngine, agent_options, make_chat
from yeto.rl.agents import open_agent
from yeto.rl.ports import Sampling
from yeto.rl.samples import Prompt

assert play  # a fixture


@contextmanager
def real_server(*arguments):
    server = uvicorn.Server(uvicorn.Config(api.create_fastapi_app(*arguments), log_level="error"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        (thread := threading.Thread(target=server.run, args=([listener],))).start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            thread.join()


def test_the_real_openenv_server_with_json_actions_and_one_session(play):
    class Move(api.Action):
        by: int

    class Seen(api.Observation):
        place: int

    class Walk(api.Environment):
        state = api.State()

        def reset(self, start=0):
            self.place = start
            return Seen(place=start)

        def step(self, action):
            self.place += action.by
            return Seen(place=self.place, done=self.place == 5, reward=self.place / 10)

    async def together(url):
        chat = make_chat("qwen")
        engine = ScriptedEngine(chat, ['{"by": 5}' + END] * 3)
        prompt, sampling = Prompt([], QUESTION, {}, "rows:1"), Sampling(99, chat.stop_ids)
        async with open_agent(agent_options(rl_env=url), engine, chat) as agent:
            return await asyncio.gather(*(agent.run(prompt, sampling) for _ in range(3)))

    with real_server(Walk, Move, Seen) as url:
        episode = play(url, ["hello", '{"by": "far"}', '{"by": 1}', 'so {"by": 2}'], {"start": 2})
        assert (episode.error, episode.reward) == ("", 0.8)
        assert "Answer with a JSON object" in play.text and "valid integer" in play.text
        assert [episode.reward for episode in asyncio.run(together(url))] == [0.5] * 3


def test_the_real_openenv_server_with_mcp_tools(play):
    class Shop(api.MCPEnvironment):
        state = api.State()

        def __init__(self):
            tools = fastmcp.FastMCP("shop")

            @tools.tool
            def price(item: str) -> str:
                """Looks a price up."""
                return f"{item} costs 3"

            super().__init__(tools)

        def reset(self, **row):
            return api.Observation()

        def _step_impl(self, action, **more):
            raise AssertionError(action)

    with real_server(Shop, api.CallToolAction, api.CallToolObservation) as url:
        episode = play(url, [call("price", '{"item": "tea"}') + call("steal", "{}"), "3"])
    assert episode.error == "" and "Looks a price up." in play.text
    assert (
        episode.messages[1]["content"] == "tea costs 3"
        and "error" in episode.messages[2]["content"]
    )


def test_an_environment_of_skyrl_gym_runs_unchanged(play):
    name, row = "skyrl_gym.envs.gsm8k.env:GSM8kEnv", {"reward_spec": {"ground_truth": "42"}}
    assert [play(name, [text], row).reward for text in ("#### 42", "#### 41")] == [1, 0]
