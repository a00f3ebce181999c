# SPDX-License-Identifier: Apache-2.0
"""Plays episodes against an environment, and adapts the classes of gym, skyrl-gym and TRL."""

import asyncio
import inspect
import json
import zlib
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from copy import deepcopy
from typing import Any, NamedTuple, Protocol

from yeto.errors import YetoError
from yeto.rl.agents.call_formats import Tools
from yeto.rl.agents.env_arguments import env_config
from yeto.rl.agents.multi_turn import Outcome, Player, checked_reward
from yeto.rl.agents.recorder import LimitReached, Recorder, Request, Turn
from yeto.rl.agents.tool_schema import tool_schema
from yeto.rl.agents.user_threads import UserError, UserThread
from yeto.rl.samples import Message, Prompt
from yeto.rl.scoring.limit_reward import FINAL_PENALTY

_CLOSE_SECONDS = 10
_FIRST_HELDOUT_SEED = 1 << 31
Settings = Mapping[str, Any] | None  # Of --rl-env-arg.


class Step(NamedTuple):
    messages: Sequence[Message]  # What the model sees next.
    reward: float | None
    done: bool
    truncated: bool = False  # It is `done` only because of a limit.


class Environment(Protocol):
    """Serves one episode. `close` is called whatever happened before."""

    async def reset(self, prompt: Prompt) -> tuple[Sequence[Message], Tools | None]: ...

    async def step(self, turn: Turn) -> Step: ...

    async def finish(self) -> Outcome:
        """Its reward is added to those of the steps."""

    async def close(self) -> None: ...


def environment_player(make: Callable[[UserThread], Environment]) -> Player:
    async def play(prompt: Prompt, recorder: Recorder, thread: UserThread) -> Outcome:
        environment = make(thread)
        steps: list[Step] = []
        end: Outcome | None = None
        is_final = False
        try:
            with _ending_at_time_limit(recorder):
                messages, tools = await environment.reset(prompt)
                with suppress(LimitReached):
                    while not (steps and steps[-1].done):
                        turn = recorder.begin(Request(messages, tools))
                        await recorder.generate(turn)
                        steps.append(await environment.step(turn))
                        messages = [*messages, turn.message, *steps[-1].messages]
                end = await environment.finish()
                is_final = any(step.done and not step.truncated for step in steps)
            recorder.close()
            if end is None and recorder.has_tokens:  # Reward functions may need the metadata.
                async with _best_effort():
                    end = await environment.finish()
        finally:
            with _ending_at_time_limit(recorder):
                async with _best_effort():
                    await environment.close()
        end = end or Outcome(None, {})
        rewards = [*(step.reward for step in steps), end.reward]
        known = [reward for reward in rewards if reward is not None]
        hides_penalty = is_final and known and known[-1] < min(0, sum(known))
        components = {FINAL_PENALTY: known[-1]} if hides_penalty else {}
        return Outcome(sum(known) if known else None, end.metadata, is_final, components)

    return play


@contextmanager
def _ending_at_time_limit(recorder: Recorder) -> Iterator[None]:
    """Absorbs the cancellation at --rl-episode-timeout, but not one that stops the worker."""
    try:
        yield
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if not (recorder.is_out_of_time and task and task.cancelling() == 1):
            raise


@asynccontextmanager
async def _best_effort() -> AsyncIterator[None]:
    with suppress(UserError, TimeoutError):
        async with asyncio.timeout(_CLOSE_SECONDS):
            yield


def episode_seed(prompt: Prompt) -> int:
    """The same for all episodes of a row on any machine, so that a group solves one task. Training
    rows get the lower half of the 32-bit numbers, and held-out rows the upper."""
    place = prompt.place.rpartition("/")[2]
    name = f"{prompt.file_number}/{place}" if prompt.file_number else place
    seed = zlib.crc32(name.encode()) >> 1
    return _FIRST_HELDOUT_SEED + seed if prompt.is_heldout else seed


def seeded_columns(prompt: Prompt) -> dict[str, Any]:
    """A row may have its own seed. That column is None if only other rows have one."""
    own = prompt.columns.get("seed")
    return {**prompt.columns, "seed": episode_seed(prompt) if own is None else own}


def observation_text(value: Any) -> str:
    value = value.tolist() if hasattr(value, "tolist") else value
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=_text)


def _text(value: Any) -> str:
    if hasattr(value, "getbands"):  # Pillow's images.
        raise UserError("the environment returned an image, and only text works")
    return str(value)


def first_messages(prompt: Prompt, observation: str = "", separator: str = "\n\n") -> list[Message]:
    """The row's messages, with the first observation at the end of the user's."""
    content = deepcopy(prompt.content)
    *earlier, last = [{"role": "user", "content": content}] if isinstance(content, str) else content
    if not observation:
        return [*earlier, last]
    if last["role"] != "user" or not isinstance(last["content"], str):
        return [*earlier, last, {"role": "user", "content": observation}]
    return [*earlier, {**last, "content": last["content"] + separator + observation}]


def tool_result(call: Mapping[str, Any], text: str) -> Message:
    name = call["function"]["name"]
    return {"role": "tool", "tool_call_id": call["id"], "name": name, "content": text}


def step_without_calls(turn: Turn) -> Step:
    """Ends an episode with tools. A reply that was cut off may not have reached its call."""
    return Step([], None, done=True, truncated=not turn.stopped)


def _accepted(function: Callable[..., Any], values: Mapping[str, Any]) -> dict[str, Any]:
    """A copy of those `values` that the function takes as keywords."""
    parameters = inspect.signature(function).parameters
    takes_all = any(one.kind is one.VAR_KEYWORD for one in parameters.values())
    return deepcopy({k: value for k, value in values.items() if takes_all or k in parameters})


def _is_chat(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(m, Mapping) and "role" in m for m in value)


class StepEnvironment:
    """A class of the gym or skyrl-gym kind: `step` takes the model's text."""

    def __init__(self, kind: type, thread: UserThread, settings: Settings = None) -> None:
        self._kind, self._call, self._settings = kind, thread.call, settings
        self._instance: Any = None
        self._info: Any = {}

    async def reset(self, prompt: Prompt) -> tuple[Sequence[Message], Tools | None]:
        arguments = constructor_arguments(self._kind, prompt.columns, self._settings)
        self._instance = await self._call(self._kind, **arguments)
        if hasattr(self._instance, "init"):
            result = await self._call(self._instance.init, first_messages(prompt))
        else:
            row = {"prompt": prompt.content, **prompt.columns}
            values = {"options": row, **row, **seeded_columns(prompt)}
            reset = self._instance.reset
            result = await self._call(reset, **_accepted(reset, values))
        seen = result[0] if isinstance(result, tuple) and len(result) == 2 else result
        if _is_chat(seen) and seen:
            return seen, None
        return first_messages(prompt, "" if seen is None else observation_text(seen)), None

    async def step(self, turn: Turn) -> Step:
        truncated = False
        match await self._call(self._instance.step, turn.action):
            case {"observations": seen, "reward": reward, "done": done} as result:
                self._info = result.get("metadata")
            case (seen, reward, terminated, at_limit, info):  # Gymnasium.
                self._info = info
                done = terminated or at_limit
                truncated = bool(at_limit and not terminated)
            case (seen, reward, done, *rest) if len(rest) <= 1:
                self._info = info = rest[0] if rest else {}
                truncated = isinstance(info, Mapping) and bool(info.get("TimeLimit.truncated"))
            case other:
                raise UserError(
                    f"step returned a {type(other).__name__}, not (observation, reward, done, info)"
                )
        messages = seen if _is_chat(seen) else [{"role": "user", "content": observation_text(seen)}]
        return Step(messages, checked_reward(reward), bool(done), truncated)

    async def finish(self) -> Outcome:
        return Outcome(None, self._info if isinstance(self._info, Mapping) else {})

    async def close(self) -> None:
        if hasattr(self._instance, "close"):
            await self._call(self._instance.close)


class ToolEnvironment:
    """A class of TRL's kind: its public methods are tools, and a reply without a call ends it."""

    def __init__(self, kind: type, thread: UserThread, settings: Settings = None) -> None:
        self._kind, self._call, self._settings = kind, thread.call, settings
        self._instance: Any = None

    async def reset(self, prompt: Prompt) -> tuple[Sequence[Message], Tools | None]:
        arguments = constructor_arguments(self._kind, prompt.columns, self._settings)
        self._instance = await self._call(self._kind, **arguments)
        reset, row = self._instance.reset, {"prompt": prompt.content, **prompt.columns}
        seen = await self._call(reset, **_accepted(reset, row))
        messages = first_messages(prompt, "" if seen is None else observation_text(seen), "")
        return messages, [*map(tool_schema, tool_methods(self._kind).values())] or None

    async def step(self, turn: Turn) -> Step:
        results = []
        calls = zip(turn.reply.calls, turn.message.get("tool_calls", ()), strict=True)
        for (name, arguments), call in calls:
            # As in TRL, a failed call is the model's mistake, and the model is told.
            result: Any = {"error": f"Tool {name} not found."}
            if name in tool_methods(self._kind):
                try:
                    result = await self._call(getattr(self._instance, name), **deepcopy(arguments))
                except UserError as error:
                    if isinstance(error.__cause__, YetoError):  # Such as a sandbox that fails.
                        raise
                    result = {"error": str(error.__cause__)}
            results.append(tool_result(call, str(result)))
        return Step(results, None, False) if results else step_without_calls(turn)

    async def finish(self) -> Outcome:
        has_reward = hasattr(self._instance, "get_reward")
        reward = await self._call(self._instance.get_reward) if has_reward else None
        return Outcome(checked_reward(reward), await self._call(_state_of, self._instance))

    async def close(self) -> None:
        """TRL's classes have no such method; one of that name would be a tool."""


def _state_of(instance: Any) -> dict[str, Any]:
    """The attributes and public properties that are JSON values, for reward functions."""
    members = inspect.getmembers(type(instance), inspect.isdatadescriptor)
    state = {}
    for name in [*getattr(instance, "__dict__", ()), *(n for n, _ in members if n[0] != "_")]:
        with suppress(Exception):  # A property may raise anything.
            text = json.dumps(getattr(instance, name), default=lambda array: array.tolist())
            state[name] = json.loads(text)
    return state


def constructor_arguments(
    kind: type, columns: Mapping[str, Any], settings: Settings = None
) -> dict[str, Any]:
    """The settings as keywords. The classes of skyrl-gym get them as `env_config` instead, and
    their row as `extras`. Raises TypeError for a setting that their config does not have."""
    parameters, arguments = inspect.signature(kind).parameters, deepcopy(dict(settings or {}))
    if "env_config" in parameters and takes_steps(kind):
        arguments = {"env_config": env_config(kind, arguments)}
    if "extras" in parameters and takes_steps(kind):
        arguments["extras"] = deepcopy(dict(columns))
    return arguments


def tool_methods(kind: type) -> dict[str, Callable[..., Any]]:
    methods = inspect.getmembers(kind, inspect.isfunction)
    return {n: f for n, f in methods if n[0] != "_" and n not in ("reset", "get_reward")}


def takes_steps(kind: type) -> bool:
    return hasattr(kind, "step") and not hasattr(kind, "get_reward")
