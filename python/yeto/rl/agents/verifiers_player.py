# SPDX-License-Identifier: Apache-2.0
"""Plays episodes of a verifiers environment, which runs in a child process (`verifiers_env`).

A thread would not do: environments install signal handlers, and math-verify times out by a signal.
Outside the main thread it raises, and verifiers turns that into a reward of 0.
"""

import asyncio
import json
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from typing import Any

from yeto.child_process import start_child
from yeto.environments.interpreter import base_python, base_variables
from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.rl.agents.multi_turn import Outcome, Player, checked_reward
from yeto.rl.agents.recorder import Recorder
from yeto.rl.agents.server import ChatServer
from yeto.rl.agents.user_threads import UserError, UserThread
from yeto.rl.agents.verifiers_env import LINE_BYTES_MAX, send
from yeto.rl.samples import Prompt

_LOAD_SECONDS = 1800  # An environment may download its data set.
_CANCEL_SECONDS = 60  # A process that takes longer to end an episode or itself is killed.
_DOCKER_SECONDS = 60


class _Process:
    """Is started again after it has ended. Episodes are known by their URLs."""

    def __init__(self, options: Options) -> None:
        self._words = [str(options.rl_env), *(options.rl_env_arg or ())]
        self._stack, self._starting = AsyncExitStack(), asyncio.Lock()
        self._waiting: dict[str, asyncio.Future[dict[str, Any]]] = {}
        self._listener: asyncio.Task[None] | None = None
        self.needs_docker = False

    async def start(self) -> str:
        """Returns what the environment says of itself. Raises YetoError."""
        await self._stack.aclose()
        ours, theirs = socket.socketpair()
        with theirs:
            reader, self._writer = await asyncio.open_connection(sock=ours, limit=LINE_BYTES_MAX)
            self._stack.callback(self._writer.transport.abort)
            command = [base_python(), "-P", "-m", "yeto.rl.agents.verifiers_env", *self._words]
            command.append(f"--serve={theirs.fileno()}")
            child = await self._stack.enter_async_context(
                start_child(command, base_variables(), None, [theirs.fileno()])
            )
        self._stack.callback(asyncio.create_task(child.shut_down_at_exit(ours)).cancel)
        try:
            first = json.loads(await asyncio.wait_for(reader.readline(), _LOAD_SECONDS))
        except TimeoutError:
            first = {"error": f"it did not load within {_LOAD_SECONDS} s"}
        except (OSError, ValueError):
            first = {"error": f"its process {await child.ended(_CANCEL_SECONDS)}"}
        if "error" in first:
            what = f"{self._words[0]} cannot be used: {first['error']}"
            raise YetoError("E_CONFIG", what, "--rl-env", first.get("hint", ""))
        self._listener = asyncio.create_task(self._listen(reader))
        self.needs_docker = first["needs_docker"]
        return first["description"]

    async def _listen(self, reader: asyncio.StreamReader) -> None:
        with suppress(OSError, ValueError):
            async for line in reader:
                result = json.loads(line)
                self._waiting.pop(result["url"]).set_result(result)
        while self._waiting:
            self._waiting.popitem()[1].set_result({"error": "the environment's process has ended"})

    async def run(self, url: str, row: dict[str, Any]) -> dict[str, Any]:
        async with self._starting:
            if self._listener is None or self._listener.done():
                await self.start()
        loop, writer = asyncio.get_running_loop(), self._writer
        result = self._waiting[url] = loop.create_future()
        send(writer, {"url": url, "row": row})
        try:
            return await asyncio.shield(result)
        except asyncio.CancelledError:
            send(writer, {"url": url})
            timer = loop.call_later(_CANCEL_SECONDS, writer.transport.abort)
            result.add_done_callback(lambda _: timer.cancel())
            raise

    async def aclose(self) -> None:
        """Lets the environment release its sandboxes first."""
        async with self._stack:
            if self._listener and not self._listener.done():
                with suppress(OSError):
                    self._writer.write_eof()
                await asyncio.wait([self._listener], timeout=_CANCEL_SECONDS)


def _require_docker() -> None:
    """Without this, every episode would fail by itself."""
    command = ["docker", "version", "--format={{.Server.Version}}"]
    try:
        subprocess.run(command, capture_output=True, text=True, timeout=_DOCKER_SECONDS, check=True)
        return
    except OSError:
        why = "is not installed"
    except subprocess.TimeoutExpired:
        why = "does not answer"
    except subprocess.CalledProcessError as error:
        why = f"cannot be used ({error.stderr.strip():.300})"
    what = f"the environment runs its tasks in Docker, which {why} on this machine"
    hint = (
        "generate on machines where `docker version` works for your user, or choose another "
        "sandbox with --rl-env-arg AGENT.runtime.type=TYPE"
    )
    raise YetoError("E_CONFIG", what, "--rl-env", hint)


def check(options: Options) -> str:
    """Loads the environment, without running an episode. Returns words for the plan."""

    async def load() -> str:
        async with aclosing(_Process(options)) as process:
            description = await process.start()
        if process.needs_docker and options.rollout_remote:
            return f"{description}, so the islands that generate need Docker"
        if process.needs_docker:
            _require_docker()
        return description

    return asyncio.run(load())


@asynccontextmanager
async def open_player(options: Options, server: ChatServer) -> AsyncIterator[Player]:
    async def play(prompt: Prompt, recorder: Recorder, thread: UserThread) -> Outcome:
        async with server.session(recorder) as url:
            result = await process.run(url, {**prompt.columns, "prompt": prompt.content})
        is_cut_short = recorder.limit or recorder.abandoned_turn
        if "error" in result and not (is_cut_short and result.get("agent_failed")):
            raise UserError("; ".join(filter(None, [result["error"], result.get("hint")])))
        is_final = False if "error" in result else None
        return Outcome(checked_reward(result.get("reward")), result.get("metrics") or {}, is_final)

    async with aclosing(_Process(options)) as process:
        await process.start()
        if process.needs_docker:
            await asyncio.to_thread(_require_docker)
        yield play
