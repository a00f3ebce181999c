# SPDX-License-Identifier: Apache-2.0
"""Runs episodes of several turns within their time limit, and plays the user's agent function."""

import asyncio
import inspect
import json
import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sized
from contextlib import closing, suppress
from copy import deepcopy
from dataclasses import replace
from subprocess import CalledProcessError
from typing import Any, NamedTuple

from yeto.errors import YetoError
from yeto.learner.process.outage import is_network_error
from yeto.rl.agents._access import without_tokens
from yeto.rl.agents.recorder import Model, Recorder, error_text
from yeto.rl.agents.server import ChatServer
from yeto.rl.agents.user_threads import UserError, UserLoop, UserThread
from yeto.rl.ports import Sampling
from yeto.rl.rollouts.episode_guard import GAVE_UP_IN_PAUSE
from yeto.rl.samples import Episode, Prompt, plain_value

REFUSED = "the agent's last request was refused"
_ERROR_CHARACTERS_MAX = 1000
# An environment that has been silent for this share of the time limit at its end may be away.
_HANG_SHARE = 0.1
# A client's deadline is not held against the policy if pauses took this share of the episode.
_PAUSE_SHARE = 0.05


class Outcome(NamedTuple):
    reward: float | None
    metadata: Mapping[str, Any]
    # Whether the task came to its own end, so that `reward` is all of it. None: it did unless a
    # request was refused or abandoned.
    is_final: bool | None = None
    components: Mapping[str, float] = {}  # Of a final reward.
    edit: Callable[[Episode], Episode] | None = None  # For an episode without an error.


Player = Callable[[Prompt, Recorder, UserThread], Awaitable[Outcome]]


class MultiTurn:
    def __init__(
        self, model: Model, play: Player, loop: UserLoop, timeout: float, recorder: type[Recorder]
    ) -> None:
        self._recorder = recorder
        self._model = model
        self._play = play
        self._loop = loop
        self._timeout = timeout

    async def run(self, prompt: Prompt, sampling: Sampling) -> Episode:
        await self._model.clock.until_running()
        recorder = self._recorder(self._model, prompt, sampling)
        return replace(await self._run(prompt, recorder), refusals=dict(recorder.refusals))

    async def _run(self, prompt: Prompt, recorder: Recorder) -> Episode:
        clock = self._model.clock
        started, started_serving = time.monotonic(), clock.now()
        try:
            episode = await self._play_within_limit(prompt, recorder)
        except (UserError, YetoError) as error:
            episode = recorder.failed(without_tokens(error_text(error))[:_ERROR_CHARACTERS_MAX])
        if recorder.engine_error:
            raise recorder.engine_error
        if recorder.rejection:  # A harness swallows that error, and then its task fails.
            text = f"{REFUSED}: {recorder.rejection}"
            return recorder.failed(without_tokens(text)[:_ERROR_CHARACTERS_MAX])
        serving_share = (clock.now() - started_serving) / (time.monotonic() - started)
        was_delayed = episode.finish == "abandoned" and serving_share < 1 - _PAUSE_SHARE
        if was_delayed or any(turn.left_in_pause for turn in recorder.interrupted_turns):
            return recorder.failed(GAVE_UP_IN_PAUSE)
        return episode

    async def _play_within_limit(self, prompt: Prompt, recorder: Recorder) -> Episode:
        """A player that is cancelled at the limit may still return its rewards so far."""
        replacements = self._loop.replacements
        outcome = Outcome(None, {})
        idle_seconds = 0.0

        async def expire(limit: asyncio.Timeout) -> None:
            nonlocal idle_seconds
            await self._model.clock.sleep(self._timeout)
            idle_seconds = recorder.idle_seconds
            recorder.is_out_of_time = True
            limit.reschedule(0)

        with closing(recorder), closing(UserThread(self._loop)) as thread, suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                timer = asyncio.create_task(expire(limit))
                try:
                    outcome = await self._play(prompt, recorder, thread)
                finally:
                    timer.cancel()
        if not limit.expired() or outcome.is_final:
            return _ended_episode(recorder, outcome)
        await self._loop.replace_if_blocked()
        error = f"the episode did not end within {self._timeout:g} s (--rl-episode-timeout)"
        if self._loop.replacements != replacements:  # Any episode may have blocked it.
            return recorder.failed(f"{error}; a coroutine blocked the agents' event loop")
        if not recorder.has_tokens:
            return recorder.failed(error)
        return replace(
            recorder.episode(outcome.reward, _plain(outcome.metadata)),
            finish="time",
            lacks_final_reward=True,
            error=error if idle_seconds > _HANG_SHARE * self._timeout else "",  # See EpisodeGuard.
        )


def _ended_episode(recorder: Recorder, outcome: Outcome) -> Episode:
    episode = recorder.episode(outcome.reward, _plain(outcome.metadata))
    if outcome.edit and not episode.error:
        episode = outcome.edit(episode)
    if episode.error or outcome.is_final:
        return replace(episode, components=outcome.components)
    is_unfinished = outcome.is_final is False
    if recorder.refused:
        finish = episode.finish
    elif recorder.abandoned_turn or (is_unfinished and recorder.interrupted_turns):
        finish = "abandoned"
    elif is_unfinished:  # Without a limit of ours, the environment has reached its own.
        finish = episode.finish if episode.is_truncated else "turns"
    else:
        return episode
    return replace(episode, finish=finish, lacks_final_reward=True)


def _plain(metadata: Mapping[str, Any]) -> Mapping[str, Any]:
    """Reward functions run in other processes, so they get JSON values."""
    try:
        text = json.dumps(dict(metadata), default=plain_value, skipkeys=True)
        return json.loads(without_tokens(text))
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


def _is_timeout(error: BaseException | None) -> bool:
    """Whether this or its cause is a time-out. Each library has classes of its own for that."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_timeout, error.exceptions))
    if error is None:
        return False
    return "Timeout" in type(error).__name__ or _is_timeout(error.__cause__ or error.__context__)


def _is_due_to_waiting(error: UserError, recorder: Recorder) -> bool:
    """Whether the agent ended because a reply took too long. One that fails in the middle of a
    stream, or on the connection to a tool, leaves a reply behind for another reason."""
    if _is_timeout(error):
        return bool(recorder.interrupted_turns)
    if (turn := recorder.abandoned_turn) is None or is_network_error(str(error)):
        return False
    return not turn.streamed or isinstance(error.__cause__, CalledProcessError | SystemExit)


def is_policy_failure(error: UserError, recorder: Recorder) -> bool:
    """Whether an episode whose agent has raised this is scored, and not dropped."""
    return _is_due_to_limit(error, recorder) or _is_due_to_waiting(error, recorder)


def _checked_is_final(value: Any) -> bool | None:
    if value is None or (not isinstance(value, Sized) and value in (True, False)):
        return None if value is None else bool(value)
    raise UserError(f"reward_is_final is {value!r}, not True or False")


def function_player(function: Callable[..., Any], server: ChatServer) -> Player:
    async def play(prompt: Prompt, recorder: Recorder, thread: UserThread) -> Outcome:
        own = prompt.columns.get("metadata")
        metadata = {**prompt.columns, **(own if isinstance(own, Mapping) else {})}
        try:
            async with server.session(recorder) as url:
                bound = agent_arguments(function, url, deepcopy(prompt.content), deepcopy(metadata))
                result = await thread.call(function, *bound.args, **bound.kwargs)
        except UserError as error:  # Most agents do not catch the error that ends their episode.
            if is_policy_failure(error, recorder):
                return Outcome(None, {}, is_final=False)
            raise
        if isinstance(result, Mapping):
            is_final = _checked_is_final(result.get("reward_is_final"))
            return Outcome(checked_reward(result.get("reward")), result, is_final)
        if isinstance(result, str | list):
            return Outcome(None, {"result": result})
        return Outcome(checked_reward(result), {})

    return play
