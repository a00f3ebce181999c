# SPDX-License-Identifier: Apache-2.0
"""Starts, limits and replaces reward workers. Each serves one call at a time, in JSON lines."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from yeto.environments.interpreter import base_python, base_variables
from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.learner.process.outage import Backoff, is_network_error
from yeto.rl.rewards.conventions import Function, Sample, Score
from yeto.rl.samples import plain_value
from yeto.rl.user import user_code, variables

if TYPE_CHECKING:
    from yeto.learner.options import Options

# What a Miles function finds in `args`.
_ARGUMENTS = """seed n_samples_per_prompt rollout_batch_size rollout_max_prompt_len
    rollout_max_response_len rollout_temperature rollout_top_p rollout_top_k""".split()
_IMPORT_SECONDS = 300
_BUSY_SECONDS = 0.25  # A call waits so long for a worker before another one is started.
_REPLY_BYTES_MAX = 16 << 20


class CallFailed(Exception):
    """The text continues a sentence that starts with the function's name."""


class _Worker:
    def __init__(self, options: Options, on_progress: Callable[[], None]) -> None:
        self._on_progress = on_progress
        self._sandboxes = 0  # That are running. They have their own time limit.
        self._socket, theirs = socket.socketpair()
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        lifeline, self._lifeline = os.pipe()  # The worker is killed when this end closes.
        names = [*variables.BASIC, *(options.reward_env or ())]
        environment = {"OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1", "PYTHONHASHSEED": "0"}
        environment |= {name: os.environ[name] for name in names if name in os.environ}
        if paths := base_variables().get("PYTHONPATH"):
            absolute = map(os.path.abspath, paths.split(os.pathsep))
            environment["PYTHONPATH"] = os.pathsep.join(absolute)
        if os.environ.get(user_code.VARIABLE):
            environment[user_code.VARIABLE] = str(user_code.code_folder())
            # A node receives only files, and a run with built-in rewards has none.
            user_code.code_folder().mkdir(exist_ok=True)
        descriptors = [theirs.fileno(), lifeline]
        try:
            self._process = subprocess.Popen(
                [base_python(), "-P", "-m", "yeto.rl.rewards.worker", *map(str, descriptors)],
                stdin=subprocess.DEVNULL,
                stdout=2,  # The parent's stdout may be JSON.
                cwd=user_code.code_folder(),
                env=environment,
                pass_fds=descriptors,
                start_new_session=True,
            )
        except OSError as error:
            self._socket.close()
            os.close(self._lifeline)
            raise YetoError("E_SETUP", f"a reward worker cannot start: {error}") from error
        finally:
            theirs.close()
            os.close(lifeline)

    def is_alive(self) -> bool:
        return self._process.poll() is None

    async def ask(self, request: bytes, seconds: float) -> dict[str, Any]:
        """After CallFailed the worker must be closed."""
        try:
            async with asyncio.timeout(seconds) as timeout:
                self._streams = self._streams or await asyncio.open_unix_connection(
                    sock=self._socket, limit=_REPLY_BYTES_MAX
                )
                self._streams[1].write(request + b"\n")
                reply = await self._read_reply(self._streams[0], timeout, seconds)
        except TimeoutError:
            raise CallFailed(f"did not finish within {seconds:g} s") from None
        except (OSError, ValueError):
            with contextlib.suppress(subprocess.TimeoutExpired):
                await asyncio.to_thread(self._process.wait, 1)
            code = self._process.returncode or 0
            how = f"signal {-code}" if code < 0 else f"exit code {code}"
            raise CallFailed(f"ended its process with {how}") from None
        if "fatal" in reply:
            raise CallFailed(reply["fatal"])
        return reply

    async def _read_reply(
        self, reader: asyncio.StreamReader, timeout: asyncio.Timeout, seconds_left: float
    ) -> dict[str, Any]:
        """The `timeout` stands still while a sandbox runs, so that a slow program is scored and
        not dropped."""
        now = asyncio.get_running_loop().time
        while True:
            start = now()
            timeout.reschedule(None if self._sandboxes else start + seconds_left)
            message = dict(json.loads(await reader.readline()))
            if "sandboxes" not in message:
                return message
            if not self._sandboxes:
                seconds_left -= now() - start
            self._sandboxes += message["sandboxes"]
            self._on_progress()

    def close(self) -> None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        os.close(self._lifeline)
        (self._streams[1].transport.abort if self._streams else self._socket.close)()


class Pool:
    """It grows only while calls wait, so cheap functions share one worker."""

    def __init__(self, options: Options, rounds: int | None) -> None:
        self._options = options
        self._rounds = rounds
        self.functions: list[Function] = []
        self.scored_at = 0.0
        most = options.reward_workers or min(max(os.cpu_count() or 1, 4), 32)
        self._permits = asyncio.Semaphore(most)
        self._idle: asyncio.LifoQueue[_Worker] = asyncio.LifoQueue()
        self._workers: set[_Worker] = set()

    async def start(self) -> None:
        """A module may connect to its judge, or download it, while it is imported."""
        backoff = Backoff()
        while self._options.reward_function and self._idle.empty():
            try:
                self._idle.put_nowait(await self._start_worker())
            except YetoError as error:
                if not is_network_error(error.what):
                    raise
                if (pause := backoff.next_pause()) is None:
                    raise YetoError("E_UNREACHABLE", error.what, error.where) from error
                log.warning(f"{error.what}; trying again in {pause:.0f} s")
                await asyncio.sleep(pause)

    async def call(self, index: int, samples: list[Sample]) -> list[Score]:
        """Raises CallFailed if the function raises for all samples, hangs, or ends its process."""
        async with self._permits:
            try:
                message = {"function": index, "samples": [vars(sample) for sample in samples]}
                request = json.dumps(message, default=plain_value, skipkeys=True).encode()
                worker = await self._take_worker()
            except (YetoError, ValueError, RecursionError) as error:
                raise CallFailed(f"could not be called: {error}") from None
            reply = await self._ask(worker, request, self._options.reward_timeout)
            self._idle.put_nowait(worker)
        scores = [Score(**score) for score in reply["scores"]]
        if not all(score.error for score in scores):
            self._note_progress()
        return scores

    def close(self) -> None:
        for worker in list(self._workers):
            self._discard(worker)

    def _note_progress(self) -> None:
        self.scored_at = time.monotonic()

    def _discard(self, worker: _Worker) -> None:
        if worker in self._workers:
            self._workers.remove(worker)
            worker.close()

    async def _ask(self, worker: _Worker, request: bytes, seconds: float) -> dict[str, Any]:
        try:
            return await worker.ask(request, seconds)
        except BaseException:  # Also after a cancellation, its reply would go to the next call.
            self._discard(worker)
            raise

    async def _take_worker(self) -> _Worker:
        while self._workers:
            try:
                async with asyncio.timeout(_BUSY_SECONDS):
                    worker = await self._idle.get()
            except TimeoutError:
                if self._idle.empty():
                    break
            else:
                if worker.is_alive():
                    return worker
                self._discard(worker)
        return await self._start_worker()

    async def _start_worker(self) -> _Worker:
        options, worker = self._options, _Worker(self._options, self._note_progress)
        self._workers.add(worker)
        settings = {
            "names": options.reward_function,
            "memory": options.reward_memory_limit,
            "secrets": options.reward_env or [],
            "arguments": {name: getattr(options, name) for name in _ARGUMENTS}
            | {"num_rollout": self._rounds, "hf_checkpoint": options.model}
            | {"multi_turn": options.is_multi_turn, "scores_images": options.is_diffusion},
        }
        try:
            reply = await self._ask(worker, json.dumps(settings).encode(), _IMPORT_SECONDS)
        except CallFailed as failure:
            hint = "see its output above; a large import may need a higher --reward-memory-limit"
            what = f"importing the reward functions {failure}"
            raise YetoError("E_CONFIG", what, hint=hint) from None
        if "refused" in reply:
            self._discard(worker)
            raise YetoError(*reply["refused"])
        self.functions = [Function(**function) for function in reply["functions"]]
        return worker
