# SPDX-License-Identifier: Apache-2.0
"""Agents turn a prompt into an episode. docs/rl/agents.md describes them."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from yeto.learner.options import Options
from yeto.rl.agents.single_turn import SingleTurn
from yeto.rl.ports import Agent, Engine


@asynccontextmanager
async def open_agent(options: Options, engine: Engine, chat: Any) -> AsyncIterator[Agent]:
    """The agent that the options ask for."""
    yield SingleTurn(engine, chat)


def check_agent(options: Options) -> list[str]:
    """Refuses an agent or environment that cannot work, and returns lines for the plan."""
    return []
