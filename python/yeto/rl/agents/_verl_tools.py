# SPDX-License-Identifier: Apache-2.0
"""--tool-config-path: verl's tools as an environment, called as verl 0.10 calls them."""

import asyncio
import inspect
import json
import sys
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from copy import deepcopy
from dataclasses import dataclass, fields
from types import SimpleNamespace
from typing import Any

from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.process.outage import is_network_error
from yeto.rl.agents import environments
from yeto.rl.agents.call_formats import Tools
from yeto.rl.agents.env_arguments import env_arguments
from yeto.rl.agents.multi_turn import Outcome, Player
from yeto.rl.agents.recorder import Turn
from yeto.rl.agents.user_threads import UserError, UserLoop, UserThread
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.rewards.conventions import WHOLE_RESPONSE
from yeto.rl.samples import Message, Prompt
from yeto.rl.user import stand_ins, user_code
from yeto.rl.user.tool_config import ToolEntry, has_functions, read_tools, resolved

_SIDES = ("left", "middle", "right")


@dataclass(frozen=True)
class Limits:
    """The settings of verl's `multi_turn`, with its names and defaults."""

    max_parallel_calls: int = 1
    max_tool_response_length: int = 256  # In characters.
    tool_response_truncate_side: str = "middle"

    @classmethod
    def of(cls, options: Options) -> "Limits":
        settings, names = env_arguments(options), [one.name for one in fields(cls)]
        for name, value in settings.items():
            if name not in names:
                what = f"--rl-env-arg {name} is not a setting of verl's tools"
                raise YetoError("E_CONFIG", what, hint=f"use one of: {', '.join(names)}")
            is_side = name.endswith("side")
            if not (value in _SIDES if is_side else type(value) is int and value > 0):
                expected = " or ".join(_SIDES) if is_side else "a positive integer"
                raise YetoError("E_TYPE", f"--rl-env-arg {name} must be {expected}")
        return cls(**settings)

    def shortened(self, text: str) -> str:
        most, side = self.max_tool_response_length, self.tool_response_truncate_side
        if len(text) <= most:
            return text
        if side == "middle":
            return f"{text[: most // 2]}...(truncated)...{text[len(text) - most // 2 :]}"
        return f"(truncated)...{text[-most:]}" if side == "left" else f"{text[:most]}...(truncated)"


def _load(options: Options) -> list[tuple[Any, ToolEntry]]:
    found, entries = [], read_tools(user_code.locate(str(options.tool_config_path)))
    for entry in entries:
        kind = user_code.load_for(entry.class_name, "verl")
        if not (inspect.isclass(kind) and hasattr(kind, "execute")):
            what = f"{entry.class_name} is not a tool class"
            hint = "derive it from verl.tools.base_tool.BaseTool"
            raise YetoError("E_CONFIG", what, options.tool_config_path or "", hint)
        values = resolved(entry.config), resolved(entry.schema)
        found.append((kind, ToolEntry(entry.class_name, *values)))
    return found


@dataclass(frozen=True)
class _Function:
    """A function with verl's decorator `function_tool`."""

    function: Callable[..., Any]
    tool_schema: Any


def _load_functions(options: Options) -> dict[str, _Function]:
    path = str(options.tool_config_path)
    if not has_functions(path):
        return {}
    user_code.load_for(*user_code.agent_names(options), "verl")
    registry = getattr(sys.modules.get("verl.tools.function_tool"), "FUNCTION_TOOL_REGISTRY", {})
    if not registry:
        hint = "decorate each tool with verl's @function_tool, or list tool classes in a YAML file"
        raise YetoError("E_CONFIG", "the file has no function tools", path, hint)
    try:
        return {name: _Function(one.fn, one.tool_schema) for name, one in sorted(registry.items())}
    except (NameError, ValueError) as error:
        hint = "fix its annotations and docstring, or pass schema= to the decorator"
        raise YetoError("E_CONFIG", f"a tool cannot be described: {error}", path, hint) from error


def _function_result(result: Any) -> tuple[Any, float, None]:
    """What a tool class would have returned in place of this result of a function."""
    parts = result if isinstance(result, tuple) else (result,)
    if not 1 <= len(parts) <= 3:
        raise TypeError("a tool's tuple must be (response, reward, metrics), or the start of that")
    response, reward = (*parts, None)[:2]
    if isinstance(response, dict):
        response = json.dumps(response, ensure_ascii=False)
    elif type(response).__name__ != "ToolResponse":
        response = str(response)
    return response, 0.0 if reward is None else float(reward), None


def describe(options: Options) -> str:
    """Imports the classes but makes no tool, because that may start or call a service."""
    limits = Limits.of(options)
    names = [*_load_functions(options)] + [
        entry.schema["function"]["name"] if entry.schema else kind.__name__
        for kind, entry in _load(options)
    ]
    return (
        f"verl's tools: {', '.join(names)}; results are cut to {limits.max_tool_response_length} "
        "characters (--rl-env-arg max_tool_response_length=N)"
    )


async def _make_tool(kind: Any, entry: ToolEntry) -> Any:
    """A coroutine, because verl too makes its tools in their event loop."""
    real = sys.modules.get("verl.tools.schemas")
    schemas = vars(real) if real else stand_ins.MODULES["verl.tools.schemas"]
    schema = entry.schema and schemas["OpenAIFunctionToolSchema"].model_validate(entry.schema)
    return kind(config=entry.config, tool_schema=schema)


async def open_player(options: Options, chat: ChatTokenizer, loop: UserLoop) -> Player:
    """All episodes share one object of each tool."""
    tools: dict[str, Any] = _load_functions(options)
    with closing(UserThread(loop)) as thread:
        for kind, entry in _load(options):
            try:
                tool = await thread.call(_make_tool, kind, entry)
            except UserError as error:
                what = f"the tool {entry.class_name} cannot be made: {error}"
                # An island that ends with E_CONFIG is not restarted. Ray can be slow to start.
                may_pass = is_network_error(what) or "timed out" in what
                hint = "check its class, its config and the services that it uses"
                code = "E_UNREACHABLE" if may_pass else "E_CONFIG"
                raise YetoError(code, what, hint=hint) from error
            if tools.setdefault(tool.name, tool) is not tool:
                what = f"two tools are called {tool.name}"
                raise YetoError("E_CONFIG", what, options.tool_config_path or "", "rename one")
    limits, warned = Limits.of(options), set[str]()
    return environments.environment_player(
        lambda thread: _Episode(tools, limits, chat, thread, warned)
    )


class _Episode:
    def __init__(
        self,
        tools: Mapping[str, Any],
        limits: Limits,
        chat: ChatTokenizer,
        thread: UserThread,
        warned: set[str],
    ) -> None:
        self._tools, self._limits, self._chat = tools, limits, chat
        self._call, self._warned = thread.call, warned
        self._data = SimpleNamespace(  # What verl gives a tool as `agent_data`.
            request_id=uuid.uuid4().hex, messages=[], tools_kwargs={}, extra_fields={}, metrics={},
            tool_rewards=[], turn_scores=[], user_turns=0, assistant_turns=0, image_data=None,
        )  # fmt: skip
        self._scores: dict[str, Any] = {}
        self._turns: list[Turn] = []
        self._unreleased: list[tuple[str, Any]] = []

    async def reset(self, prompt: Prompt) -> tuple[Sequence[Message], Tools | None]:
        extra = prompt.columns.get("extra_info") or {}
        if not isinstance(extra, dict) or not isinstance(extra.get("tools_kwargs") or {}, dict):
            raise UserError(f"{prompt.place}: extra_info and its tools_kwargs must be objects")
        self._data.tools_kwargs = deepcopy(extra.get("tools_kwargs") or {})
        if chosen := extra.get("tool_selection"):
            self._tools = {name: self._tools[name] for name in chosen if name in self._tools}
        self._data.messages = environments.first_messages(prompt)
        schemas = [
            tool.tool_schema.model_dump(exclude_unset=True, exclude_none=True)
            for tool in self._tools.values()
        ]
        return environments.first_messages(prompt), schemas or None

    async def step(self, turn: Turn) -> environments.Step:
        self._turns.append(turn)
        self._data.messages.append(deepcopy(turn.message))
        self._data.assistant_turns += 1
        calls = turn.reply.calls[: self._limits.max_parallel_calls]
        if not calls:
            return environments.step_without_calls(turn)
        texts = await asyncio.gather(*(self._answer(*call) for call in calls))
        results = list(map(environments.tool_result, turn.message["tool_calls"], texts))
        self._data.messages += deepcopy(results)
        self._data.user_turns += 1
        return environments.Step(results, None, False)

    async def _answer(self, name: str, arguments: dict[str, Any]) -> str:
        if name not in self._tools:
            return f"Unknown function '{name}'. Available tools: {list(self._tools)}"
        try:
            result = await self._use(name, deepcopy(arguments))
        except UserError as error:
            cause = error.__cause__
            if isinstance(cause, YetoError | ConnectionError) or is_network_error(str(error)):
                raise  # A sandbox or service that is away is not the model's mistake.
            self._warn_once(f"the tool {name} failed, and the model is told so", error)
            return f"Error executing tool '{name}': {cause}"
        if not (isinstance(result, tuple | list) and len(result) == 3):
            raise UserError(f"execute of {name} did not return (response, reward, metrics)")
        response, reward, _ = result
        if getattr(response, "image", None) or getattr(response, "video", None):
            raise UserError(f"the tool {name} returned an image or video, and only text works")
        if reward is not None:
            self._data.tool_rewards.append(reward)
        # Before verl 0.6, a tool returned the text itself.
        return self._limits.shortened(str(getattr(response, "text", response) or ""))

    async def _use(self, name: str, arguments: dict[str, Any]) -> Any:
        """Each call of a tool class has its own instance."""
        tool = self._tools[name]
        if isinstance(tool, _Function):
            return await self._call(_function_result, await self._call(tool.function, **arguments))
        made = await self._call(tool.create, create_kwargs=self._keywords(name, "create"))
        instance = made[0] if isinstance(made, tuple) else made
        self._unreleased.append((name, instance))
        try:
            keywords = self._keywords(name, "execute") | {"agent_data": self._data}
            result = await self._call(tool.execute, instance, arguments, **keywords)
        except UserError:
            await self._release(name, instance)
            raise
        try:
            keywords = self._keywords(name, "calc_reward")
            self._scores[name] = await self._call(tool.calc_reward, instance, **keywords)
        except UserError as error:  # Today's verl never calls it, so it may not work.
            self._warn_once(f"calc_reward of the tool {name} failed", error)
        await self._release(name, instance)
        return result

    async def _release(self, name: str, instance: Any) -> None:
        self._unreleased.remove((name, instance))
        await self._call(self._tools[name].release, instance, **self._keywords(name, "release"))

    def _keywords(self, name: str, method: str) -> dict[str, Any]:
        """In Parquet, a row has None for the keys that only other rows have."""
        return dict((self._data.tools_kwargs.get(name) or {}).get(f"{method}_kwargs") or {})

    def _warn_once(self, what: str, error: UserError) -> None:
        if what not in self._warned:
            self._warned.add(what)
            log.warning(f"{what} (reported once): {error!s:.300}")

    async def finish(self) -> Outcome:
        data, turns = self._data, self._turns
        ids = [*turns[-1].context, *turns[-1].new.ids][len(turns[0].context) :] if turns else []
        metadata = {
            **data.extra_fields,
            "tool_rewards": data.tool_rewards,
            "turn_scores": data.turn_scores,
            "rollout_reward_scores": self._scores,
            "num_turns": data.user_turns + data.assistant_turns + 1,
            WHOLE_RESPONSE: self._chat.decode(ids),
        }
        return Outcome(None, metadata)

    async def close(self) -> None:
        """Releases the instances of calls that the time limit has cancelled."""
        while self._unreleased:
            await self._release(*self._unreleased[0])
