# SPDX-License-Identifier: Apache-2.0
"""Agents turn a prompt into an episode. docs/rl/agents.md describes them.

`single_turn` is the default. For several turns, `players` loads the user's code, `multi_turn` runs
it in `user_threads`, and it talks to `server` in one of the `apis`, or is played by `environments`,
`openenv`, `verifiers_player`, `_verl_tools` or `_miles_generate`. All of them generate through a
`recorder`, which keeps the tokens and reads the text with `replies`. These modules import aiohttp,
so they are loaded only if a run needs them. A rollout worker has all this in a child process: see
`_agent_process`. Before a launch, `trial` plays one episode there.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from yeto.learner.options import Options
from yeto.rl.agents.single_turn import SingleTurn, stop_strings
from yeto.rl.ports import Agent, Engine
from yeto.rl.prompts.chat import ChatTokenizer


@asynccontextmanager
async def open_agent(options: Options, engine: Engine, chat: ChatTokenizer) -> AsyncIterator[Agent]:
    """The agent that the options ask for, in this process."""
    if not options.is_multi_turn:
        yield SingleTurn(engine, chat, stop_strings(options))
        return
    from yeto.rl.agents.players import open_multi_turn

    async with open_multi_turn(options, engine, chat) as agent:
        yield agent


def check_agent(options: Options, chat: ChatTokenizer | None = None) -> list[str]:
    """Refuses an agent or environment that cannot work, and returns lines for the plan. With
    `chat`, it also checks that the chat template suits them."""
    if not options.is_multi_turn:
        return [f"stop string: {one!r}" for one in stop_strings(options)]
    from yeto.rl.agents.players import describe

    limits = f"at most {options.rl_max_turns} turns and {options.rl_episode_timeout:g} s an episode"
    return [f"{describe(options, chat)}; {limits}"]
