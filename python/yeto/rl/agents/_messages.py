# SPDX-License-Identifier: Apache-2.0
"""What a rollout worker (`_agent_process`) and its agents' process (`_agent_host`) send."""

import asyncio
import pickle
from dataclasses import dataclass

from yeto.errors import YetoError
from yeto.generation.journal import Call
from yeto.learner.options import Options
from yeto.rl.agents.recorder import Recorder
from yeto.rl.ports import Generation, Sampling
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.samples import Episode, Prompt

_SIZE_BYTES = 8


@dataclass(frozen=True)
class Load:
    """The worker's first message."""

    options: Options
    chat: ChatTokenizer
    context: int  # The engine's.
    recorder: type[Recorder]


@dataclass(frozen=True)
class Loaded:
    error: YetoError | None


@dataclass(frozen=True)
class SetClock:
    is_running: bool


@dataclass(frozen=True)
class Play:
    episode: int
    prompt: Prompt
    sampling: Sampling  # Without its journal, which stays in the worker.


@dataclass(frozen=True)
class EndPlay:
    """Follows every `Play`, and cancels an episode that is still running."""

    episode: int


@dataclass(frozen=True)
class Played:
    episode: int
    result: Episode | YetoError


@dataclass(frozen=True)
class Generate:
    episode: int
    call: int  # A cancelled call that is made again has the same number, and keeps its tokens.
    ids: list[int]
    sampling: Sampling


@dataclass(frozen=True)
class CancelGenerate:
    episode: int
    call: int


@dataclass(frozen=True)
class Generated:
    call: int
    result: Generation | YetoError | Call  # The last has the tokens of a cancelled call.


class Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self.writer = reader, writer

    def send(self, message: object) -> None:
        """Does not wait. Every episode has few messages under way, which limits the buffer."""
        if not self.writer.is_closing():
            content = pickle.dumps(message)
            self.writer.write(len(content).to_bytes(_SIZE_BYTES) + content)

    async def receive(self) -> object | None:
        """None once the other end has closed."""
        try:
            size = int.from_bytes(await self._reader.readexactly(_SIZE_BYTES))
            message: object = pickle.loads(await self._reader.readexactly(size))
        except (asyncio.IncompleteReadError, ConnectionError):
            return None
        return message
