# SPDX-License-Identifier: Apache-2.0
"""Starts the sandboxes for a program's tests, on this machine or in the service of --sandbox-url.

Each function returns a status of `sandbox.Result`, and raises YetoError if a sandbox fails.
"""

import json
import marshal
import os
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import cache, lru_cache
from pathlib import Path
from typing import Any

from yeto.errors import YetoError
from yeto.rl.rewards import sandbox
from yeto.rl.rewards._assertions import Assertions
from yeto.rl.rewards._code_tests import CallTest, Pair
from yeto.rl.rewards.grading.names import NODE_CLASSES, implicit_names, names_of_tests
from yeto.rl.rewards.isolation import process, service

_FOR_PAIRS = ("nodes", "program")
_FOR_ANSWER = (*_FOR_PAIRS, "values", "answer")
_FOR_TESTS = (*_FOR_PAIRS, "values", "tester")
# The last of the modules is left in `module`.
_LOADER = """import marshal, sys
for name, code in {modules!a}:
    module = sys.modules[name] = type(sys)(name)
    module.__package__ = {package!r}
    exec(code if type(code) is str else marshal.loads(code), vars(module))
"""

Judge = Callable[[Pair, str], bool]  # Is this output, or this result as JSON, the expected one?


@cache
def _loader(names: Sequence[str], is_local: bool) -> str:
    """A local sandbox has this Python, so it need not compile the modules at each start."""
    modules = []
    for name in names:
        source = Path(__file__).with_name(f"{name}.py").read_text()
        code = marshal.dumps(compile(source, name, "exec")) if is_local else source
        modules.append((f"{__package__}.{name}", code))
    return _LOADER.format(modules=modules, package=__package__)


def run_pairs(program: str, pairs: Sequence[Pair], judge: Judge, seconds: float) -> str:
    """Stops at the first pair that fails. Each has `seconds`. Only inputs enter the sandbox."""
    loaded = program, implicit_names(program)
    if service.is_configured():
        statuses = (_run_pair_in_service(loaded, pair, judge, seconds) for pair in pairs)
        return next((one for one in statuses if one != "passed"), "passed")
    script = _loader(_FOR_PAIRS, is_local=True) + "module.serve(receive, send, reopen_streams)"
    pending = deque(pairs)
    while pending:
        with process.start(script, seconds=seconds * len(pending)) as child:
            is_fresh = is_alive = True
            while pending and is_alive:
                request = _request(loaded if is_fresh else None, pending[0])
                status, is_alive = _run_pair(child, request, pending[0], judge, seconds)
                if status == "passed":
                    pending.popleft()
                elif is_fresh or status == "time":
                    return status
                else:  # What an earlier run left behind may be the cause, so it runs again alone.
                    break
                is_fresh = False
    return "passed"


def _request(program: Any, pair: Pair) -> str:
    call = (pair.function, pair.arguments) if isinstance(pair, CallTest) else None
    return json.dumps({"program": program, "call": call})


def _run_pair(
    child: process.Child, request: str, pair: Pair, judge: Judge, seconds: float
) -> tuple[str, bool]:
    """Also returns whether the child can run another one."""
    child.reset_streams(pair.stdin)
    try:
        result, is_alive = child.ask(request.encode(), seconds).decode(errors="replace"), True
    except process.Ended as ended:
        if ended.status != "passed":
            return ended.status, False
        result, is_alive = "", False  # A script may end with os._exit(0).
    given = result if isinstance(pair, CallTest) else child.output()[0]
    return "passed" if judge(pair, given) else "failed", is_alive


def _run_pair_in_service(program: Any, pair: Pair, judge: Judge, seconds: float) -> str:
    script = _loader(_FOR_PAIRS, is_local=False) + f"module.run_once({_request(program, pair)!a})"
    result = sandbox.run_python(script, stdin=pair.stdin, seconds=seconds)
    given = result.stdout.rpartition("\n")[2] if isinstance(pair, CallTest) else result.stdout
    return "failed" if result.passed and not judge(pair, given) else result.status


def run_assertions(program: str, tests: Assertions, prompt: str, seconds: float) -> str:
    """The program and the tests each have `seconds`. `prompt` is code with helpers of the tests."""
    loaded = program, implicit_names(program)
    setup: dict[str, Any] = {"receipt": os.urandom(16).hex(), "program": None}
    setup |= _setup(tests, prompt)
    for_answer = {"program": loaded, "classes": setup["classes"]}
    for_answer["class_sources"] = list(tests.classes.values())
    if tests.needs_one_process:
        setup["program"], for_answer = loaded, {}
        setup["own"] = setup["own"] | setup["defaults"]
    if service.is_configured():
        return _run_assertions_in_service(setup, for_answer, seconds)
    with ExitStack() as stack:

        def start(modules: Sequence[str]) -> process.Child:
            script = _loader(modules, is_local=True) + "module.serve(receive, send)"
            return stack.enter_context(process.start(script, seconds=seconds))

        try:
            if for_answer:
                answer = start(_FOR_ANSWER)
                answer.ask(json.dumps(for_answer).encode())
            tester = start(_FOR_TESTS)
            _require_ready(tester.ask(json.dumps(setup).encode()).decode())
            message = tester.ask(b"start")
            while for_answer and message.startswith((b"?", b"=")):
                message = tester.ask(answer.ask(message))
        except process.Ended as ended:
            return "failed" if ended.status == "passed" else ended.status
    return "passed" if message == setup["receipt"].encode() else "failed"


@lru_cache(maxsize=16)  # The answers of a group follow each other.
def _setup(tests: Assertions, prompt: str) -> dict[str, Any]:
    names = names_of_tests(tests.source, prompt, tests.entry_point)
    return vars(names) | {
        "source": tests.source,
        "prompt": prompt,
        "runner": tests.runner,
        "collected": tests.collected,
        "packages": tests.packages,
        "classes": [*tests.classes, *(name for name in NODE_CLASSES if name in names.own)],
    }


def _run_assertions_in_service(
    setup: dict[str, Any], for_answer: dict[str, Any], seconds: float
) -> str:
    script = _loader((*_FOR_ANSWER, "tester"), is_local=False) + "module.run_once()"
    result = sandbox.run_python(script, stdin=json.dumps([setup, for_answer]), seconds=seconds)
    if result.status in ("passed", "failed"):
        readiness, _, verdict = result.stdout.partition("\n")
        _require_ready(readiness or f"the tests did not start: {result.stderr[-300:]}")
        return "passed" if verdict.endswith(setup["receipt"]) else "failed"
    return result.status


def _require_ready(readiness: str) -> None:
    if readiness != "ready":
        hint = "name packages with --requirements, or install them in the service of --sandbox-url"
        raise YetoError("E_SETUP", readiness, hint=hint)
