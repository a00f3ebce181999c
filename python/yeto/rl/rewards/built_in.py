# SPDX-License-Identifier: Apache-2.0
"""The rewards that need no code: math, code[:SECONDS], regex:PATTERN, json-schema:FILE,
a URL, and those of cybergym.py and _trl_rewards.py."""

import asyncio
import json
import re
import signal
from collections.abc import Callable
from functools import partial
from typing import Any

from yeto.errors import YetoError, first_line, install_hint
from yeto.json_text import parse_json
from yeto.rl.rewards import _code, _trl_rewards
from yeto.rl.rewards._math import MathReward
from yeto.rl.rewards._urls import expanded_url
from yeto.rl.rewards._urls import shown_name as shown_name
from yeto.rl.rewards.conventions import ANSWER, Call, Function, Sample, answer_of, short_name
from yeto.rl.user import user_code

_RETRY_SECONDS = (0.5, 2)
_REPLY_BYTES_MAX = 1 << 20
_ANSWER_CPU_SECONDS = 5.0

_Reward = Callable[[Sample], Any]


def is_code(name: str) -> bool:
    return bool(user_code.BUILT_IN.match(name)) and name.partition(":")[0] == "code"


def needs_sandbox(name: str) -> bool:
    return is_code(name) or _trl_rewards.runs_code(name)


def reads_answer(name: str) -> bool:
    """Whether this is a built-in reward that must tell the answer from the reasoning."""
    kinds = ("math", "json-schema", "cybergym", "cybergym-fix")
    return is_code(name) or name.partition(":")[0] in kinds


def load(name: str, bounded: bool = False) -> tuple[Function, Call]:
    """Raises YetoError if the reward cannot be used. A `bounded` one limits its own CPU time, and
    must be called on the main thread."""
    kind, _, value = name.partition(":")
    if kind == "code":
        seconds = _code.time_limit(value)
        return Function(kind, "built in"), lambda samples, _: _code.score(samples[0], seconds)
    if kind in ("trl", "open-r1"):
        bound = partial(_bounded, seconds=_ANSWER_CPU_SECONDS)
        return _trl_rewards.load(name, bound if bounded else lambda reward: reward)
    makers = {"math": _math, "regex": _regex, "json-schema": _json_schema}
    try:
        if kind in ("cybergym", "cybergym-fix"):
            return _cybergym(kind, value)
        reward = makers[kind](value) if kind in makers else _http(name)
    except ModuleNotFoundError as error:
        what = f"the reward {shown_name(name)} needs the package {error.name}"
        raise YetoError("E_SETUP", what, hint=install_hint("rl-rollout")) from error
    if kind in makers and bounded:
        reward = _bounded(reward, _ANSWER_CPU_SECONDS)
    columns = [MathReward.named(value).column or ANSWER] if kind == "math" else []
    function = Function(short_name(name), "built in", columns, is_async=kind not in makers)
    return function, lambda samples, _: reward(samples[0])


class _TooCostly(BaseException):
    """It is no Exception, because libraries catch those."""


def _bounded(reward: _Reward, seconds: float) -> _Reward:
    """An answer that cannot be evaluated, such as a tower of powers, gets 0. The limit is CPU time,
    so that a busy machine does not turn a right answer into a wrong one."""

    def interrupt(*_: object) -> None:
        raise _TooCostly

    def bounded(sample: Sample) -> Any:
        signal.signal(signal.SIGPROF, interrupt)
        try:
            try:
                signal.setitimer(signal.ITIMER_PROF, seconds, seconds)
                return reward(sample)
            finally:
                signal.setitimer(signal.ITIMER_PROF, 0)
        except (_TooCostly, RecursionError):
            return 0.0

    return bounded


def _response(sample: Sample) -> str:
    return sample.tagged_response or sample.response


def _cybergym(kind: str, url: str) -> tuple[Function, Call]:
    from yeto.rl.rewards.cybergym import DEFAULT_URL, CyberGym

    score = CyberGym(url or DEFAULT_URL, verify_fix=kind == "cybergym-fix").score
    function = Function(kind, "built in", ["task_id"], is_async=True)
    return function, lambda samples, _: score(samples[0].columns, _response(samples[0]))


def _math(value: str) -> _Reward:
    return MathReward.named(value).load()


def _regex(pattern: str) -> _Reward:
    try:
        search = re.compile(pattern, re.DOTALL).search
    except (re.error, RecursionError, OverflowError) as error:
        raise YetoError("E_CONFIG", f"regex:{pattern} is not valid: {error}") from None
    if not pattern:
        raise YetoError("E_CONFIG", "the reward regex has no pattern", hint="write regex:PATTERN")
    return lambda sample: float(search(sample.response) is not None)


def _json_schema(path: str) -> _Reward:
    from jsonschema import SchemaError, validators
    from referencing import Registry

    try:
        schema = parse_json(user_code.locate(path).read_bytes())
        kind = validators.validator_for(schema)
        kind.check_schema(schema)
    except (OSError, ValueError, TypeError, SchemaError) as error:
        what = f"the JSON schema cannot be used: {first_line(error)}"
        raise YetoError("E_CONFIG", what, path, "write json-schema:FILE") from None
    validator = kind(schema, registry=Registry())  # This one fetches no remote reference.

    def reward(sample: Sample) -> float:
        text = sample.final_answer.strip()
        if text.startswith("```") and text.endswith("```"):
            text = text[3:-3].removeprefix("json")
        try:
            value = parse_json(text)
            json.dumps(value, allow_nan=False)
        except ValueError:
            return 0.0
        return float(validator.is_valid(value))

    return reward


def _http(name: str) -> _Reward:
    url, shown = expanded_url(name), shown_name(name)
    import aiohttp

    async def post(request: dict[str, Any]) -> tuple[int, bytes]:
        async with aiohttp.ClientSession(
            timeout=aiohttp.ClientTimeout(), trust_env=True
        ) as session:
            async with session.post(url, json=request, allow_redirects=False) as reply:
                body = b""
                while len(body) <= _REPLY_BYTES_MAX and (more := await reply.content.readany()):
                    body += more
                return reply.status, body

    async def reward(sample: Sample) -> Any:
        names = ("prompt", "response", "messages", "columns", "metadata", "finish")
        request = {key: getattr(sample, key) for key in names} | {
            "label": answer_of(sample.columns)
        }
        for pause in (0, *_RETRY_SECONDS):
            await asyncio.sleep(pause)
            try:
                status, body = await post(request)
                if status == 200:
                    return parse_json(body)
            except (aiohttp.ClientError, OSError) as error:  # Its text may hold the whole URL.
                problem = f"cannot be reached ({type(error).__name__})"
                continue
            except ValueError:
                raise YetoError("E_PROTOCOL", f"{shown} did not answer with JSON") from None
            problem = f"answered with status {status}"
            if status < 500 and status != 429:
                break
        raise YetoError("E_UNREACHABLE", f"{shown} {problem}")

    return reward
