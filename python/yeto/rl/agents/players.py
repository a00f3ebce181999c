# SPDX-License-Identifier: Apache-2.0
"""Loads and checks the agent, environment or tools that the flags name, and starts them."""

import inspect
import os
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiohttp

from yeto.errors import YetoError
from yeto.generation.serving_clock import ServingClock
from yeto.learner.checks.capabilities import require
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.rl.agents import _miles_generate, _verl_tools, environments, verifiers_player
from yeto.rl.agents._access import Address
from yeto.rl.agents.apis._generate import Generate
from yeto.rl.agents.env_arguments import env_arguments
from yeto.rl.agents.multi_turn import MultiTurn, Player, agent_arguments, function_player
from yeto.rl.agents.openenv import OpenEnv
from yeto.rl.agents.recorder import UNKNOWN_CONTEXT, Model, Recorder
from yeto.rl.agents.replies import ReplyParser
from yeto.rl.agents.server import ChatServer
from yeto.rl.agents.tool_schema import tool_schema
from yeto.rl.agents.user_threads import UserLoop
from yeto.rl.ports import Agent, Generator
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.user import stand_ins, user_code
from yeto.rl.user.verifiers_name import is_verifiers

_BODY_BYTES_MIN, _BODY_BYTES_PER_TOKEN = 1 << 20, 32


def describe(options: Options, chat: ChatTokenizer | None) -> str:
    """Says what plays the episodes. Raises YetoError if it cannot work."""
    try:
        line = _describe(options, chat)
    except YetoError as error:
        if not _is_only_on_islands(error.__cause__, options):
            raise
        log.warning(f"{error.what}; only the islands have {options.rl_backend}, and can check it")
        line = f"agent: {', '.join(user_code.agent_names(options))}"
    if is_verifiers(options.rl_env):
        line += verifiers_player.check(options)
    return line + _describe_address(options)


def _is_only_on_islands(cause: BaseException | None, options: Options) -> bool:
    """Agents run in the trainer's interpreter, unless they have their own islands."""
    missing = (cause.name or "") if isinstance(cause, ImportError) else ""
    is_trainers = missing.partition(".")[0] == options.rl_backend if missing else False
    return is_trainers and stand_ins.is_provided(missing) and options.rl_placement != "decoupled"


def _describe_address(options: Options) -> str:
    if options.rl_agent_address is None:
        return ""
    address = Address.parse(options.rl_agent_address)
    functions = options.custom_agent_function_path or options.custom_generate_function_path
    if not (functions or is_verifiers(options.rl_env)):
        what = "--rl-agent-address has no use, because Yeto itself calls this environment or tool"
        raise YetoError("E_CONFLICT", what, hint="remove it")
    if not options.rollout_remote:
        address.bind().close()
        address.host_in_urls()
    return f"; the policy listens on {options.rl_agent_address}, with a token for each episode"


def _describe(options: Options, chat: ChatTokenizer | None) -> str:
    function, environment = options.custom_agent_function_path, options.rl_env or ""
    settings = env_arguments(options)
    require("agent", options)
    if name := options.custom_generate_function_path:  # It may send plain text.
        _miles_generate.load_function(options)
        return f"generate function of Miles: {name}"
    if chat is not None and not chat.has_template:
        raise YetoError(
            "E_MODEL",
            "agents and environments need a chat template, and the tokenizer has none",
            hint="use an instruction-tuned model, or pass a template with --chat-template FILE",
        )
    if function:
        _load_function(function)
        return f"agent: {function}"
    if options.tool_config_path:
        if chat is not None:
            ReplyParser(chat).require_calls()
        return _verl_tools.describe(options)
    if is_url(environment):
        return f"environment: OpenEnv server at {environment}"
    if is_verifiers(environment):
        return f"environment: {environment} of verifiers, "
    kind = _load_class(environment, settings)
    if environments.takes_steps(kind):
        return f"environment: {environment}, whose step takes the model's text"
    tools = environments.tool_methods(kind)
    if tools and chat is not None:
        ReplyParser(chat).require_calls()
    return f"environment: {environment} with the tools {', '.join(tools) or '(none)'}"


@asynccontextmanager
async def open_multi_turn(
    options: Options, engine: Generator, chat: ChatTokenizer, recorder: type[Recorder] = Recorder
) -> AsyncIterator[Agent]:
    _describe(options, chat)
    parser = ReplyParser(chat)
    limits = options.rollout_max_prompt_len, options.rl_max_turns
    clock = getattr(engine, "clock", None) or ServingClock()  # An engine need not have one.
    context = getattr(engine, "context", UNKNOWN_CONTEXT)
    model = Model(engine, chat, parser, *limits, options.rl_keep_reasoning, clock, context)
    async with AsyncExitStack() as stack:
        loop = stack.enter_context(closing(UserLoop()))
        player = await _player(options, chat, loop, stack)
        yield MultiTurn(model, player, loop, options.rl_episode_timeout, recorder)


async def _player(
    options: Options, chat: ChatTokenizer, loop: UserLoop, stack: AsyncExitStack
) -> Player:
    if options.tool_config_path:
        return await _verl_tools.open_player(options, chat, loop)
    if options.custom_generate_function_path:
        server = await _server(options, stack, partial(Generate, chat, chat.tokenizer.vocabulary))
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        return _miles_generate.GeneratePlayer(options, chat, server, scratch)
    if name := options.custom_agent_function_path:
        # The vendors' clients insist on a key.
        os.environ.setdefault("OPENAI_API_KEY", "unused")
        if "ANTHROPIC_AUTH_TOKEN" not in os.environ:
            os.environ.setdefault("ANTHROPIC_API_KEY", "unused")
        return function_player(_load_function(name), await _server(options, stack))
    if is_verifiers(options.rl_env):
        server = await _server(options, stack)
        return await stack.enter_async_context(verifiers_player.open_player(options, server))
    settings = env_arguments(options)
    if is_url(name := options.rl_env or ""):
        http = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))
        await stack.enter_async_context(http)
        return environments.environment_player(lambda _: OpenEnv(name, http, settings))
    kind = _load_class(name, settings)
    steps = environments.takes_steps(kind)
    adapter = environments.StepEnvironment if steps else environments.ToolEnvironment
    return environments.environment_player(lambda thread: adapter(kind, thread, settings))


async def _server(
    options: Options, stack: AsyncExitStack, generate: Callable[..., Generate] | None = None
) -> ChatServer:
    tokens = options.rollout_max_prompt_len + options.rollout_max_response_len
    server = ChatServer(Address.parse(options.rl_agent_address), generate)
    body_bytes = max(_BODY_BYTES_MIN, _BODY_BYTES_PER_TOKEN * tokens)
    await stack.enter_async_context(server.listen(body_bytes))
    return server


def is_url(name: str) -> bool:
    if "://" not in name:
        return False
    try:
        url = urlsplit(name)
        plain = url.hostname and url.port != 0 and not (url.username or url.password or url.query)
        if plain and url.scheme in ("http", "https"):
            return True
    except ValueError:
        pass
    raise YetoError(
        "E_TYPE",
        "--rl-env takes an http or https URL without a password or query",
        hint="for example http://127.0.0.1:8000",
    )


def _load_function(name: str) -> Callable[..., Any]:
    function = user_code.load(name)
    try:
        agent_arguments(function, "", "", {})
    except (TypeError, ValueError) as error:
        raise YetoError(
            "E_CONFIG",
            f"{name} cannot be called as an agent: {error}",
            "--custom-agent-function-path",
            "define it as async def run(base_url, prompt, metadata)",
        ) from None
    return function


def _load_class(name: str, settings: environments.Settings) -> type:
    kind = user_code.load(name)
    try:
        if not inspect.isclass(kind):
            raise TypeError("it is not a class")
        steps = environments.takes_steps(kind)
        if not hasattr(kind, "reset") and not (steps and hasattr(kind, "init")):
            raise TypeError("it has no reset method")
        inspect.signature(kind).bind(**environments.constructor_arguments(kind, {}, settings))
        for method in () if steps else environments.tool_methods(kind).values():
            tool_schema(method)
    except (TypeError, NameError) as error:
        raise YetoError(
            "E_CONFIG",
            f"{name} cannot be used as an environment: {error}",
            "--rl-env",
            "give a class that has reset, and either step or tool methods, with its arguments in "
            "--rl-env-arg NAME=VALUE; or the taskset or load_environment of a verifiers package",
        ) from None
    return kind
