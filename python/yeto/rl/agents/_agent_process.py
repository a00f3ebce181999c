# SPDX-License-Identifier: Apache-2.0
"""Plays episodes in a child process (`_agent_host`), which lacks the island's secrets. An
environment may run the policy's commands, and what they print is trained on."""

import asyncio
import itertools
import socket
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from yeto.child_process import Child, start_child
from yeto.errors import YetoError
from yeto.generation.journal import Call, Journal
from yeto.generation.serving_clock import ServingClock
from yeto.learner.options import Options
from yeto.rl.agents import _messages as messages
from yeto.rl.agents.recorder import UNKNOWN_CONTEXT, Recorder
from yeto.rl.ports import Agent, Generator, Sampling
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.samples import Episode, Prompt
from yeto.rl.user.variables import agent_variables

_EXIT_SECONDS = 90  # An environment may have to release its sandboxes.


class Trial(NamedTuple):
    """How the process differs before a launch."""

    recorder: type[Recorder]
    log: Path  # For its output.


class _EngineCall(Journal):
    """Enters the episode's journal once, however often it is cancelled and made again."""

    def __init__(self, journal: Journal) -> None:
        super().__init__()
        self._journal = journal
        self.tokens: Call | None = None
        self.task: asyncio.Task[None] | None = None

    def begin_call(self, context: Sequence[int], max_tokens: int) -> Call:
        self.tokens = self.tokens or self._journal.begin_call(context, max_tokens)
        return self.tokens


@dataclass
class _Playing:
    journal: Journal
    result: asyncio.Future[Episode | Exception]
    calls: dict[int, _EngineCall] = field(default_factory=dict)


class _AgentProcess:
    def __init__(self, child: Child, connection: messages.Connection, engine: Generator) -> None:
        self._child, self._connection, self._engine = child, connection, engine
        self._playing: dict[int, _Playing] = {}
        self._numbers = itertools.count()
        self._error: YetoError | None = None  # Once the process has ended.

    async def run(self, prompt: Prompt, sampling: Sampling) -> Episode:
        if self._error:
            raise self._error
        number, loop = next(self._numbers), asyncio.get_running_loop()
        playing = _Playing(sampling.journal or Journal(), loop.create_future())
        self._playing[number] = playing
        try:
            self._connection.send(messages.Play(number, prompt, replace(sampling, journal=None)))
            result = await playing.result
        finally:
            del self._playing[number]
            self._connection.send(messages.EndPlay(number))
            for call in playing.calls.values():
                if call.task:
                    call.task.cancel()
        if isinstance(result, Exception):
            raise result
        return result

    async def listen(self) -> None:
        while (message := await self._connection.receive()) is not None:
            assert isinstance(
                message, messages.Played | messages.Generate | messages.CancelGenerate
            )
            playing = self._playing.get(message.episode)
            if playing is None or playing.result.done():
                if isinstance(message, messages.CancelGenerate):
                    self._connection.send(messages.Generated(message.call, Call("")))
                continue
            if isinstance(message, messages.Played):
                playing.result.set_result(message.result)
            elif isinstance(message, messages.Generate):
                call = playing.calls.setdefault(message.call, _EngineCall(playing.journal))
                call.task = asyncio.create_task(self._generate(playing, call, message))
            elif cancelled := playing.calls.get(message.call):
                self._cancel(cancelled, message.call)
        self._error = await _ended(self._child)
        for playing in self._playing.values():
            if not playing.result.done():
                playing.result.set_result(self._error)

    async def _generate(
        self, playing: _Playing, call: _EngineCall, asked: messages.Generate
    ) -> None:
        try:
            new = await self._engine.generate(asked.ids, replace(asked.sampling, journal=call))
            self._connection.send(messages.Generated(asked.call, new))
        except YetoError as error:
            self._connection.send(messages.Generated(asked.call, error))
        except Exception as error:
            if not playing.result.done():
                playing.result.set_result(error)

    def _cancel(self, call: _EngineCall, number: int) -> None:
        def answer(task: asyncio.Task[None]) -> None:
            if task.cancelled():
                self._connection.send(messages.Generated(number, call.tokens or Call("")))

        if call.task and call.task.cancel():
            call.task.add_done_callback(answer)


async def _ended(child: Child) -> YetoError:
    what = f"the process of the agent or environment {await child.ended(_EXIT_SECONDS)}"
    return YetoError("E_INTERNAL", what, hint="the island's log has its output")


@asynccontextmanager
async def open_agent_process(
    options: Options,
    engine: Generator,
    clock: ServingClock,
    chat: ChatTokenizer,
    trial: Trial | None = None,
) -> AsyncIterator[Agent]:
    """As `open_multi_turn`. `clock` is the engine's."""
    recorder, log = trial or (Recorder, None)
    ours, theirs = socket.socketpair()
    connection = messages.Connection(*await asyncio.open_connection(sock=ours))
    command = [sys.executable, "-P", "-m", "yeto.rl.agents._agent_host", str(theirs.fileno())]
    async with AsyncExitStack() as stack:
        stack.callback(connection.writer.close)
        with theirs:
            starting = start_child(command, agent_variables(options), log, [theirs.fileno()])
            child = await stack.enter_async_context(starting)
        stack.callback(asyncio.create_task(child.shut_down_at_exit(ours)).cancel)
        connection.send(
            messages.Load(options, chat, getattr(engine, "context", UNKNOWN_CONTEXT), recorder)
        )
        loaded = await connection.receive()
        if not isinstance(loaded, messages.Loaded):
            raise await _ended(child)
        if loaded.error:
            raise loaded.error
        agent = _AgentProcess(child, connection, engine)
        listener = asyncio.create_task(agent.listen())
        clock.watch(lambda is_running: connection.send(messages.SetClock(is_running)))
        try:
            yield agent
        finally:
            listener.cancel()
            connection.writer.close()
            await child.ended(_EXIT_SECONDS)
