# SPDX-License-Identifier: Apache-2.0
"""The process in which a rollout worker's agents and environments run. Its argument is the
descriptor of a socket to that worker (`_agent_process`), which generates for it."""

import asyncio
import itertools
import json
import os
import signal
import socket
import sys
import traceback
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace

from yeto.errors import YetoError
from yeto.generation.journal import Call, Journal
from yeto.generation.serving_clock import ServingClock
from yeto.learner.process.signals import claim_stop_signals
from yeto.learner.reporting.log_times import add_times
from yeto.rl.agents import _messages as messages
from yeto.rl.agents.players import open_multi_turn
from yeto.rl.ports import Agent, Generation, Sampling
from yeto.rl.samples import Episode, plain_value

_CALL_NUMBERS = itertools.count()


@dataclass(kw_only=True)
class _NumberedCall(Call):
    episode: int
    number: int


class _EpisodeJournal(Journal):
    """Only numbers the calls. The real journal is in the worker."""

    def __init__(self, episode: int) -> None:
        super().__init__()
        self._episode = episode

    def begin_call(self, context: Sequence[int], max_tokens: int) -> Call:
        return _NumberedCall("", episode=self._episode, number=next(_CALL_NUMBERS))


class _WorkersEngine:
    def __init__(self, connection: messages.Connection, context: int) -> None:
        self.context = context
        self.clock = ServingClock()
        self._connection = connection
        self._waiting: dict[int, asyncio.Future[Generation | YetoError | Call]] = {}

    async def generate(self, ids: Sequence[int], sampling: Sampling) -> Generation:
        """If it is cancelled, the journal's call gets the tokens so far, as with any engine."""
        call = sampling.journal and sampling.journal.begin_call(ids, sampling.max_tokens)
        assert isinstance(call, _NumberedCall)
        answer = self._waiting[call.number] = asyncio.get_running_loop().create_future()
        sampling = replace(sampling, journal=None)
        self._connection.send(messages.Generate(call.episode, call.number, list(ids), sampling))
        try:
            result = await asyncio.shield(answer)
        except asyncio.CancelledError:
            self._connection.send(messages.CancelGenerate(call.episode, call.number))
            while not answer.done():  # The client's leaving and the episode's end may both cancel.
                with suppress(asyncio.CancelledError):
                    await asyncio.shield(answer)
            if not isinstance(so_far := answer.result(), YetoError):
                call.ids, call.logprobs = list(so_far.ids), list(so_far.logprobs)
                call.versions = list(so_far.versions)
            raise
        finally:
            del self._waiting[call.number]
        if isinstance(result, YetoError):
            raise result
        assert isinstance(result, Generation)
        return result

    def take(self, message: messages.Generated) -> None:
        if (answer := self._waiting.get(message.call)) and not answer.done():
            answer.set_result(message.result)

    def close(self) -> None:
        for answer in self._waiting.values():
            answer.cancel()


async def _play(agent: Agent, asked: messages.Play) -> Episode | YetoError:
    try:
        sampling = replace(asked.sampling, journal=_EpisodeJournal(asked.episode))
        episode = await agent.run(asked.prompt, sampling)
        # Objects of the user's classes would make the worker import them.
        turns = json.dumps(episode.messages, default=plain_value, skipkeys=True)
        return replace(episode, messages=json.loads(turns))
    except YetoError as error:
        return error
    except Exception as error:
        traceback.print_exc()
        return YetoError("E_INTERNAL", f"an episode failed: {error!r}")


async def _serve(connection: messages.Connection, engine: _WorkersEngine, agent: Agent) -> None:
    """Until the worker closes the connection."""
    playing: dict[int, asyncio.Task[None]] = {}

    async def answer(asked: messages.Play) -> None:
        connection.send(messages.Played(asked.episode, await _play(agent, asked)))

    while (message := await connection.receive()) is not None:
        match message:
            case messages.Play():
                playing[message.episode] = asyncio.create_task(answer(message))
            case messages.EndPlay():
                playing.pop(message.episode).cancel()
            case messages.Generated():
                engine.take(message)
            case messages.SetClock():
                engine.clock.set_running(message.is_running)
    for task in playing.values():
        task.cancel()
    engine.close()
    await asyncio.gather(*playing.values(), return_exceptions=True)


async def _main(descriptor: int) -> None:
    os.set_inheritable(descriptor, False)
    streams = await asyncio.open_connection(sock=socket.socket(fileno=descriptor))
    connection = messages.Connection(*streams)
    if not isinstance(load := await connection.receive(), messages.Load):
        return
    engine = _WorkersEngine(connection, load.context)
    async with AsyncExitStack() as stack:
        try:
            agent = await stack.enter_async_context(
                open_multi_turn(load.options, engine, load.chat, load.recorder)
            )
        except YetoError as error:
            connection.send(messages.Loaded(error))
            return
        connection.send(messages.Loaded(None))
        await _serve(connection, engine, agent)


if __name__ == "__main__":
    for number in claim_stop_signals():  # A scheduler may signal all processes. The worker decides.
        signal.signal(number, lambda *_: None)
    add_times()
    asyncio.run(_main(int(sys.argv[1])))
