# SPDX-License-Identifier: Apache-2.0
"""Episodes against environment classes and OpenEnv servers."""

import asyncio
import subprocess
import sys
import threading
import zlib
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Literal

import pytest
from aiohttp import web
from shared import engine_envs
from shared.paths import SHARED
from shared.rl.episodes import call, play
from shared.rl.rl_agent_fixtures import (
    EXAMPLES,
    agent_options,
    make_chat,
)
from shared.rl.rl_prompt_fixtures import open_prompts, rl_options, write_jsonl

from yeto.errors import YetoError
from yeto.rl.agents import check_agent
from yeto.rl.agents.environments import episode_seed
from yeto.rl.agents.tool_schema import tool_schema
from yeto.rl.scoring.limit_reward import lowest_reward

assert play  # fixtures


@pytest.mark.parametrize(("turns", "reward", "finish"), [(3, 0.9, "stop"), (2, -0.1, "turns")])
def test_the_example_environment_adds_up_its_rewards(play, turns, reward, finish):
    name = f"{EXAMPLES}/guess_env.py:GuessNumber"
    episode = play(name, ["hello", "3", "7"], {"secret": 7, "other": 1}, rl_max_turns=turns)
    assert (episode.reward, episode.finish, len(episode.samples)) == (reward, finish, 1)
    assert "6 * 7?\n\nAnswer with one number." in play.text and "not a number" in play.text


@pytest.mark.parametrize(
    ("result", "reward", "finish", "lacks_final_reward"),
    [
        (("", 1, False, False, {}), 2, "turns", True),
        (("", 1, False, True, {}), 1, "turns", True),
        (("", 1, True, True, {}), 1, "stop", False),
        (("", 1, True, {"TimeLimit.truncated": True}), 1, "turns", True),
        ({"observations": [], "reward": 0, "done": False}, 0, "turns", True),
    ],
)
def test_only_an_environments_own_end_is_final(play, result, reward, finish, lacks_final_reward):
    class Constant:
        def reset(self): ...

        def step(self, text):
            return result

    episode = play(Constant, ["a", "b"], rl_max_turns=2)
    assert (episode.reward, episode.finish) == (reward, finish)
    assert episode.lacks_final_reward == lacks_final_reward
    cut = play(Constant, ["hello"], rollout_max_response_len=3)
    assert (cut.finish, cut.lacks_final_reward) == ("length", lacks_final_reward)


def test_step_rewards_do_not_hide_the_penalty_for_a_wrong_answer(play):
    class PaysForLooks:
        def reset(self): ...

        def step(self, text):
            return ("", 0.5, False) if text == "look" else ("", -1, True)

    wrong = play(PaysForLooks, ["look", "look", "guess"])
    assert (wrong.reward, lowest_reward([[wrong]])) == (0, -1)


def test_files_of_the_same_name_get_different_seeds(tmp_path):
    def seeds(root):
        for name in ("a/x/tasks", "a/y/tasks", "b/other", "b/tasks", "c/tasks"):
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            write_jsonl(root / f"{name}.jsonl", [{"prompt": f"{name} {n}"} for n in range(1, 6)])
        flags = ["--data", root / "b", "--val-data", root / "c/tasks.jsonl", "--rl-env=a:B"]
        prompts = open_prompts(rl_options(root / "a", *flags))
        rows = [*map(prompts.at, range(20)), *prompts.heldout]
        return {row.place.removeprefix(f"{root}/"): episode_seed(row) for row in rows}

    found = seeds(tmp_path / "here")
    assert found == seeds(tmp_path / "on/an/island") and len(set(found.values())) == 25
    assert all(seed >> 31 == place.startswith("c/") for place, seed in found.items())
    for folder, place in (("a/x", "tasks.jsonl:1"), ("b", "other.jsonl:5")):  # As in stored runs.
        assert found[f"{folder}/{place}"] == zlib.crc32(place.encode()) >> 1


def test_a_row_without_a_seed_of_its_own_gets_one(play):
    class Seeded:
        def reset(self, seed):
            self.seed = seed

        def step(self, text):
            return "", self.seed, True

    absent, empty, own = (play(Seeded, ["a"], r).reward for r in ({}, {"seed": None}, {"seed": 0}))
    assert empty == absent != own == 0


class SkyrlStyle:
    closed = 0

    def __init__(self, env_config=None, extras=None):
        self.answer, self.thread = extras["answer"], threading.current_thread()

    def init(self, prompt):
        return [{"role": "system", "content": "be brief"}, *prompt], {}

    def step(self, action):
        assert threading.current_thread() is self.thread
        right = self.answer(action)
        seen = [] if right else [{"role": "user", "content": "try again"}]
        return {"observations": seen, "reward": right, "done": bool(right), "metadata": {"a": 1}}

    def close(self):
        SkyrlStyle.closed += 1


def test_a_class_in_the_style_of_skyrl_gym(play):
    episode = play(SkyrlStyle, ["1", "42"], {"answer": lambda text: text == "42"})
    assert (episode.reward, episode.metadata, len(episode.samples)) == (1, {"a": 1}, 1)
    assert play.text.startswith("system\nbe brief") and "try again" in play.text


@dataclass
class SearchConfig:
    url: str = "here"
    topk: int = 3


class WithDataclass(SkyrlStyle):
    def __init__(self, env_config: SearchConfig | dict, extras):
        super().__init__(extras={"answer": lambda text: env_config.topk * len(env_config.url)})


class WithoutAnnotation(SkyrlStyle):
    def __init__(self, env_config):
        super().__init__(extras={"answer": lambda text: env_config.a.b + env_config.get("c", 1)})


class WithKeywords:
    def __init__(self, sizes):
        self._sizes, self.lock = sizes, threading.Lock()

    def reset(self): ...

    @property
    def total(self):
        return sum(self._sizes)


def test_an_environment_gets_its_settings(play):
    assert play(WithDataclass, ["a"]).reward == 12
    assert play(WithDataclass, ["a"], rl_env_arg=["topk=5", "url=a=b"]).reward == 15
    assert play(WithoutAnnotation, ["a"], rl_env_arg=["a.b=2"]).reward == 3
    assert "pass --rl-env-arg a=VALUE" in play(WithoutAnnotation, ["a"]).error
    episode = play(WithKeywords, ["a"], rl_env_arg=["sizes=[1, 2]"])
    assert episode.metadata == {"_sizes": [1, 2], "total": 3}


@pytest.mark.parametrize(
    ("kind", "settings", "problem"),
    [
        (WithDataclass, ["top=1"], "unexpected keyword argument 'top'"),
        (WithKeywords, [], "missing a required argument: 'sizes'"),
        (WithKeywords, ["sizes"], "not of the form NAME=VALUE"),
        (WithKeywords, ["a=1", "a.b=2"], "sets both a and a.b"),
    ],
)
def test_wrong_settings_are_refused(play, kind, settings, problem):
    with pytest.raises(YetoError, match=problem):
        play(kind, [], rl_env_arg=settings)


def test_an_environment_that_fails_is_closed_and_gives_no_reward(play):
    closed = SkyrlStyle.closed
    for answer, error in ((int, "ValueError"), (lambda text: float("inf"), "not a finite")):
        episode = play(SkyrlStyle, ["hello"], {"answer": answer})
        assert episode.reward is None and error in episode.error
    assert SkyrlStyle.closed == closed + 2


def test_an_environment_that_hangs_ends_at_the_time_limit(play):
    release = threading.Event()

    class Hangs:
        def reset(self):
            release.wait()

        def step(self, text): ...

    episode = play(Hangs, [], rl_episode_timeout=0.05)
    release.set()
    assert episode.reward is None and "--rl-episode-timeout" in episode.error


class Counter:
    def reset(self, **row):
        self.count = row["start"]
        return " Count to 5."

    def step(
        self, by: int, mode: Literal["up", "down"] = "up", tags: list[str] | None = None
    ) -> int:
        """Moves the counter.

        Args:
            by: How far,
                in whole steps.
            mode: The direction.
            tags: Notes.

        Returns:
            The new value.
        """
        self.count += by
        return self.count

    async def get_reward(self):
        return float(self.count == 5)


def test_a_class_in_the_style_of_trl_offers_its_methods_as_tools(play):
    calls = call("step", '{"by": 3}') + call("step", '{"by": "x"}') + call("reset", "{}")
    episode = play(Counter, [calls, "done"], {"start": 2})
    assert (episode.reward, episode.metadata, len(episode.samples)) == (1, {"count": 5}, 1)
    right, wrong, unknown = (message["content"] for message in episode.messages[1:4])
    assert right == "5" and "unsupported operand" in wrong and "Tool reset not found" in unknown
    assert "Moves the counter." in play.text and "6 * 7? Count to 5." in play.text
    options = agent_options(rl_env="module:Class")
    assert "with the tools step;" in check_agent(options, make_chat("qwen"))[0]
    with pytest.raises(YetoError, match="writes no calls"):
        check_agent(options, make_chat("smollm2"))


@pytest.mark.parametrize("limit", [{}, {"rl_max_turns": 1}, {"rollout_max_response_len": 5}])
def test_a_class_with_tools_has_not_finished_at_a_limit(play, limit):
    episode = play(Counter, [call("step", '{"by": 1}'), "done"], {"start": 2}, **limit)
    assert episode.reward == 0
    assert episode.is_truncated == episode.lacks_final_reward == bool(limit)


def test_tool_schemas_are_those_of_transformers():
    from transformers.utils import get_json_schema

    assert tool_schema(Counter.step) == get_json_schema(Counter().step)


@contextmanager
def stand_in(action, answer):
    """The messages of an OpenEnv server that is full at first; the slow tests use the real one."""
    connections = []

    async def schema(request):
        return web.json_response({"action": action})

    async def session(request):
        await (ws := web.WebSocketResponse()).prepare(request)
        connections.append(ws)
        if len(connections) == 1:
            await ws.send_json(
                {"type": "error", "data": {"code": "CAPACITY_REACHED", "message": ""}}
            )
            return ws
        while (message := await ws.receive_json())["type"] != "close":
            seen, reward = answer(message["data"])
            data = {"observation": seen, "reward": reward, "done": bool(reward)}
            await ws.send_json({"type": "observation", "data": data})
        return ws

    app = web.Application()
    app.add_routes([web.get("/schema", schema), web.get("/ws", session)])
    loop, runner = asyncio.new_event_loop(), web.AppRunner(app)
    loop.run_until_complete(runner.setup())
    loop.run_until_complete(web.TCPSite(runner, "127.0.0.1", 0).start())
    (thread := threading.Thread(target=loop.run_forever)).start()
    try:
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(runner.cleanup())
        loop.close()


def test_an_openenv_server_gets_the_text_once_it_has_a_free_session(play):
    def answer(data):
        return {"hint": f"not {data.get('word', data.get('level'))}"}, data.get(
            "word"
        ) == "b" or None

    action = {"properties": {"metadata": {}, "word": {"type": "string"}}, "required": ["word"]}
    with stand_in(action, answer) as url:
        episode = play(url, ["a", "b"], {"level": 3})
        assert episode.reward == 1 and "not 3" in play.text and "not a" in play.text
        assert not episode.lacks_final_reward
        assert play(url, ["a"], rl_max_turns=1).lacks_final_reward
        assert "does not answer as an OpenEnv server" in play(f"{url}/other", []).error


@pytest.mark.slow(reason="installs OpenEnv and skyrl-gym")
def test_the_real_libraries(monkeypatch, tmp_path):
    monkeypatch.setenv("PYTHONPATH", str(engine_envs.install("environments")), prepend=":")
    tests = SHARED / "rl/rl_real_environments.py"
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path}", tests]
    subprocess.run([*engine_envs.LOOPBACK_ONLY, *command], check=True)


def test_a_sandbox_that_fails_in_a_tool_loses_the_episode(play):
    class Python:
        def reset(self):
            pass

        def python(self, code: str) -> str:
            """Runs a program."""
            raise YetoError("E_SETUP", "the sandbox does not work")

    episode = play(Python, [call("python", '{"code": "1"}')])
    assert episode.finish == "error" and "the sandbox does not work" in episode.error
