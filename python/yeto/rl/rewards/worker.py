# SPDX-License-Identifier: Apache-2.0
"""The process in which reward functions run. pool.py is the other end."""

import asyncio
import fcntl
import inspect
import json
import os
import resource
import signal
import sys
from collections.abc import Awaitable, Mapping
from typing import Any

from yeto.errors import YetoError
from yeto.learner.process.full_disk import protect_log
from yeto.rl.rewards import built_in, conventions, sandbox
from yeto.rl.rewards.conventions import Call, Function, Sample, Score
from yeto.rl.user import user_code

_METRICS_MAX = 16
_ERROR_CHARS_MAX = 400
_VALUE_MAX = 1e30


def _number(value: Any) -> float | None:
    """The value of a finite number of any library; None for anything else."""
    if isinstance(value, str | bytes) or not hasattr(value, "__float__"):
        return None
    try:
        return number if abs(number := float(value)) < _VALUE_MAX else None
    except (TypeError, ValueError, ArithmeticError, RuntimeError):
        return None


def _score(result: Any, function: Function, metrics: Mapping[str, Any]) -> Score:
    value = result
    if isinstance(result, Mapping):
        key = "score" if "score" in result else "reward"
        if key not in result:
            return Score(error=f"returned a dict without `score` or `reward`: {list(result)}")
        value = result[key]
        metrics = {**metrics, **{name: one for name, one in result.items() if name != key}}
    number = _number(value)
    if number is None and not (value is None and function.may_not_apply):
        return Score(error=f"returned {value!r} instead of a finite number")
    kept = [(f"{name!s:.40}", n) for name, v in metrics.items() if (n := _number(v)) is not None]
    return Score(number, dict(kept[:_METRICS_MAX]))


def _raised(error: BaseException) -> Score:
    if isinstance(error, MemoryError):
        raise error
    what = error.what if isinstance(error, YetoError) else user_code.describe_error(error)
    return Score(error=f"failed: {what}")


def _attempt(call: Call, samples: list[Sample], metrics: dict[str, Any]) -> Any:
    try:
        return call(samples, metrics)
    except BaseException as error:  # It may also be SystemExit.
        return _raised(error)


async def _finish(results: list[Any]) -> list[Any]:
    async def one(result: Awaitable[Any]) -> Any:
        try:
            return await result if inspect.isawaitable(result) else result
        except BaseException as error:
            return _raised(error)

    return await asyncio.gather(*map(one, results))


def _run(
    function: Function, call: Call, samples: list[Sample], loop: asyncio.AbstractEventLoop
) -> list[Score]:
    """Plain functions run on the main thread and outside of the loop, so that they can use
    signal.alarm and asyncio.run. The calls of an async function run concurrently."""
    metrics: dict[str, Any] = {}
    parts = [samples] if function.takes_list else [[sample] for sample in samples]
    results = [_attempt(call, part, metrics) for part in parts]
    if any(map(inspect.isawaitable, results)):
        results = loop.run_until_complete(_finish(results))
    if function.takes_list:
        whole = results[0].tolist() if hasattr(results[0], "tolist") else results[0]
        if isinstance(whole, Score):
            return [Score(error=whole.error, whole_call=True)] * len(samples)
        if not isinstance(whole, list | tuple) or len(whole) != len(samples):
            error = f"must return a list of {len(samples)} rewards, but returned {whole!r}"
            return [Score(error=error)] * len(samples)
        results = list(whole)
    return [one if isinstance(one, Score) else _score(one, function, metrics) for one in results]


def _die_with_parent(lifeline: int) -> None:
    """The kernel kills this process group when the pipe's other end closes. Unlike a watching
    thread, this also works while a function holds the GIL."""
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpgrp())
    if hasattr(fcntl, "F_SETSIG"):
        fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)


def main(channel: int, lifeline: int) -> None:
    _die_with_parent(lifeline)
    protect_log()
    # A Slurm job blocks TERM, but a reward function may end its own children with it.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    pid, null = os.getpid(), os.open(os.devnull, os.O_RDWR)
    os.set_inheritable(channel, False)
    # A forked child must neither answer nor keep the channel open.
    os.register_at_fork(after_in_child=lambda: os.dup2(null, channel, inheritable=False))
    requests, replies = open(channel, "rb"), open(channel, "wb", closefd=False)
    settings = json.loads(requests.readline() or sys.exit())
    secrets = [value for name in settings["secrets"] if len(value := os.getenv(name, "")) >= 8]

    def cleaned(text: str) -> str:
        for secret in secrets:
            text = text.replace(secret, "***")
        return text[:_ERROR_CHARS_MAX].encode(errors="replace").decode()

    def reply(**message: Any) -> None:
        if os.getpid() != pid:
            os._exit(0)
        replies.write(json.dumps(message).encode() + b"\n")
        replies.flush()

    def report_sandboxes(change: int) -> None:
        if os.getpid() == pid:
            reply(sandboxes=change)

    sandbox.observers.append(report_sandboxes)
    # Unlike RLIMIT_AS, this ignores the address space that libraries only reserve.
    hard = resource.getrlimit(resource.RLIMIT_DATA)[1]
    limit = settings["memory"] if hard == resource.RLIM_INFINITY else min(settings["memory"], hard)
    resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
    asyncio.set_event_loop(loop := asyncio.new_event_loop())
    sys.path.insert(0, str(user_code.code_folder()))  # It may hold the real Miles.
    conventions.provide_miles_types()
    try:
        loaded = [
            built_in.load(name, bounded=True)
            if user_code.BUILT_IN.match(name)
            else conventions.adapt(name, user_code.load(name), settings["arguments"])
            for name in settings["names"]
        ]
        reply(functions=[vars(function) for function, _ in loaded])
        for line in requests:
            request = json.loads(line)
            samples = [Sample(**sample) for sample in request["samples"]]
            function, call = loaded[request["function"]]
            scores = _run(function, call, samples, loop)
            reply(scores=[vars(score) | {"error": cleaned(score.error)} for score in scores])
    except YetoError as error:
        reply(refused=[error.code, cleaned(error.what), error.where, error.hint])
    except MemoryError:  # A new process also gets rid of a leak.
        reply(fatal=f"ran out of memory (--reward-memory-limit is {limit / 2**20:.0f} MiB)")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
