# SPDX-License-Identifier: Apache-2.0
"""Runs episodes of several turns within their time limit, and plays the user's agent function."""

import asyncio
import inspect
import json
import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing
from copy import deepcopy
from subprocess import CalledProcessError
from typing import Any, NamedTuple

from yeto.errors import YetoError
from yeto.rl.agents.recorder import Model, Recorder
from yeto.rl.agents.server import ChatServer
from yeto.rl.agents.user_threads import UserError, UserLoop, UserThread
from yeto.rl.ports import Sampling
from yeto.rl.samples import Episode, Prompt, plain_value

_ERROR_CHARACTERS_MAX = 1000


class Outcome(NamedTuple):
    reward: float | None
    metadata: Mapping[str, Any]


Player = Callable[[Prompt, Recorder, UserThread], Awaitable[Outcome]]


class MultiTurn:
    def __init__(self, model: Model, play: Player, loop: UserLoop, timeout: float) -> None:
        self._model = model
        self._play = play
        self._loop = loop
        self._timeout = timeout

    async def run(self, prompt: Prompt, sampling: Sampling) -> Episode:
        recorder = Recorder(self._model, prompt, sampling)
        try:
            with closing(UserThread(self._loop)) as thread:
                async with asyncio.timeout(self._timeout):
                    reward, metadata = await self._play(prompt, recorder, thread)
            episode = recorder.episode(reward, _plain(metadata))
        except TimeoutError:
            await self._loop.replace_if_blocked()
            episode = recorder.failed(
                f"the episode did not end within {self._timeout:g} s (--rl-episode-timeout)"
            )
        except (UserError, YetoError) as error:
            text = "; ".join(filter(None, [str(error), getattr(error, "hint", "")]))
            episode = recorder.failed(text[:_ERROR_CHARACTERS_MAX])
        if recorder.engine_error:
            raise recorder.engine_error
        return episode


def _plain(metadata: Mapping[str, Any]) -> Mapping[str, Any]:
    """Reward functions run in other processes, so they get JSON values."""
    try:
        return json.loads(json.dumps(dict(metadata), default=plain_value, skipkeys=True))
    except (ValueError, RecursionError) as error:
        raise UserError(f"the episode's metadata cannot be written as JSON: {error}") from None


def checked_reward(value: Any) -> float | None:
    """None stays None. Raises UserError for anything else that is not a finite number."""
    try:
        if value is None or (not isinstance(value, str) and math.isfinite(value)):
            return None if value is None else float(value)
    except (TypeError, ValueError, OverflowError):
        pass
    raise UserError(f"the reward {value!r} is not a finite number")


def agent_arguments(function: Callable[..., Any], *values: Any) -> inspect.BoundArguments:
    """Binds base URL, prompt and metadata. Raises TypeError if the function does not take them."""
    signature = inspect.signature(function)
    if "request_kwargs" not in signature.parameters:
        return signature.bind(*values)
    keywords = dict(zip(("base_url", "prompt", "metadata"), values, strict=True))
    return signature.bind(**keywords, request_kwargs={})  # As Miles calls it.


def _is_bad_request(error: BaseException | None) -> bool:
    """Whether an HTTP client raised this, or its cause, for the status 400."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_bad_request, error.exceptions))
    holders = error, getattr(error, "response", None)
    names = "status_code", "status", "code"
    if any(getattr(holder, name, None) == 400 for holder in holders for name in names):
        return True
    return error is not None and _is_bad_request(error.__cause__ or error.__context__)


def _is_due_to_limit(error: UserError, recorder: Recorder) -> bool:
    """Whether the agent, or a program that it ran, ended over a refused request or could not parse
    a reply that was cut off. That is the policy's failure, so the episode is scored."""
    cause = error.__cause__
    unreadable = isinstance(cause, ValueError | LookupError | AttributeError | TypeError)
    exited = isinstance(cause, CalledProcessError | SystemExit)
    # An agent that ignores the status looks for the reply in the error's body.
    unchecked = isinstance(cause, KeyError) and str(cause) in ("'choices'", "'content'", "'output'")
    if recorder.refused:
        return exited or unchecked or _is_bad_request(error)
    return recorder.is_cut_off and (exited or unreadable)


def function_player(function: Callable[..., Any], server: ChatServer) -> Player:
    async def play(prompt: Prompt, recorder: Recorder, thread: UserThread) -> Outcome:
        own = prompt.columns.get("metadata")
        metadata = {**prompt.columns, **(own if isinstance(own, Mapping) else {})}
        async with server.session(recorder) as url:
            bound = agent_arguments(function, url, deepcopy(prompt.content), deepcopy(metadata))
            try:
                result = await thread.call(function, *bound.args, **bound.kwargs)
            except UserError as error:
                if not _is_due_to_limit(error, recorder):
                    raise
                result = None  # Most agents do not catch the error that ends their episode.
        if isinstance(result, Mapping):
            return Outcome(checked_reward(result.get("reward")), result)
        if isinstance(result, str | list):
            return Outcome(None, {"result": result})
        return Outcome(checked_reward(result), {})

    return play
