# SPDX-License-Identifier: Apache-2.0
"""The reward `code`: 1 if the answer's Python program passes all tests of its row."""

import json
import math
import re
from contextlib import suppress
from decimal import Decimal
from typing import Any

from yeto.errors import YetoError
from yeto.rl.rewards import sandbox
from yeto.rl.rewards._assertions import Assertions, parse_python
from yeto.rl.rewards._code_tests import CallTest, Pair, StdioTest, tests_of
from yeto.rl.rewards.conventions import Sample
from yeto.rl.rewards.grading.runs import run_assertions, run_pairs

_TOLERANCE = 1e-6
_BLOCK = re.compile(
    r"(?P<indent>^ *)?```(?P<language>[\w+#-]*)[ \r]*\n"
    r"(?P<code>.*?)(?:(?P<end>```)(?=[ \r]*(?:$|</))|\Z)",
    re.DOTALL | re.MULTILINE,
)
_DEFINITION = re.compile(r"^[ \t]*(?:def|class) +(\w+)", re.MULTILINE)
_FUTURE_IMPORT = re.compile(r"^from __future__ import .*\n", re.MULTILINE)


def time_limit(text: str) -> float:
    """The SECONDS of code:SECONDS."""
    with suppress(ValueError):
        if 0 < (seconds := float(text or sandbox.DEFAULT_SECONDS)) <= sandbox.SECONDS_MAX:
            return seconds
    what = f"code:{text} needs a number of seconds above 0 and at most {sandbox.SECONDS_MAX}"
    raise YetoError("E_CONFIG", what, hint="write code or code:SECONDS, such as code:2")


def score(sample: Sample, seconds: float) -> dict[str, float]:
    """Stops at the first test that fails. Each has `seconds`."""
    with sandbox.observed():
        tests = tests_of(sample.columns)
        first = tests if isinstance(tests, Assertions) else tests[0]
        code = _extract(sample.final_answer, first)
        prompt = "" if isinstance(first, StdioTest) else _code_in_prompt(sample)
        if not code.strip():
            status = "failed"
        elif isinstance(tests, Assertions):
            status = run_assertions(_joined(prompt, code), tests, prompt, seconds)
        else:
            status = run_pairs(_joined(prompt, code), tests, _is_expected, seconds)
    return {"score": float(status == "passed"), "timed_out": float(status == "time")}


def _extract(answer: str, test: Assertions | Pair) -> str:
    """The last code block that looks like a solution; an example of its use may follow it."""
    blocks = list(_BLOCK.finditer(answer))
    python = [one for one in blocks if one["language"].lower() in ("python", "python3", "py")]
    unlabelled = [one for one in blocks if one["end"] and not one["language"]]
    programs = [
        re.sub(f"(?m)^{one['indent'] or ''}", "", one["code"]) for one in python or unlabelled
    ]
    if not programs:
        return answer.partition("```")[0]  # The prompt may have opened the block.
    return next((one for one in reversed(programs) if _is_solution(one, test)), programs[-1])


def _is_solution(code: str, test: Assertions | Pair) -> bool:
    if isinstance(test, StdioTest):
        return re.search(r"input\(|stdin|open\(0|read\(0", code) is not None
    tested = [test.function] if isinstance(test, CallTest) else re.findall(r"\w+", test.source)
    return not set(tested).isdisjoint(_DEFINITION.findall(code))


def _code_in_prompt(sample: Sample) -> str:
    """A prompt like HumanEval's is itself the start of the program: the answer continues its last
    function, or defines that again."""
    prompt = sample.prompt if isinstance(sample.prompt, str) else sample.prompt[-1].get("content")
    if isinstance(prompt, str) and f"def {sample.columns.get('entry_point')}(" in prompt:
        with suppress(ValueError):
            parse_python(prompt)
            return prompt + "\n"
    return ""


def _joined(prompt: str, code: str) -> str:
    program = prompt + code
    return "".join(_FUTURE_IMPORT.findall(program)) + _FUTURE_IMPORT.sub("", program)


def _is_expected(pair: Pair, given: str) -> bool:
    if isinstance(pair, StdioTest):
        return _is_same_output(given, pair.stdout)
    try:
        result = json.loads(given)
        if pair.may_be_wrapped and _is_same_value([result], pair.result):
            return True
        return _is_same_value(result, pair.result)
    except (ValueError, RecursionError, OverflowError):
        return False


def _is_same_output(given: str, expected: str) -> bool:
    wanted = expected.split()
    words = given.split(maxsplit=len(wanted))
    return len(words) == len(wanted) and all(map(_is_same_word, words, wanted))


def _is_same_word(given: str, expected: str) -> bool:
    if given != expected and "." in expected:
        with suppress(ValueError):
            return _is_same_value(float(given), float(expected))
    if "." in given:  # For a whole number. A relative tolerance would accept its neighbours.
        with suppress(ValueError, ArithmeticError):
            return abs(Decimal(given) - int(expected)) <= _TOLERANCE
    return given == expected


def _is_same_value(given: Any, expected: Any) -> bool:
    if isinstance(expected, list) and isinstance(given, list):
        return len(given) == len(expected) and all(map(_is_same_value, given, expected))
    if isinstance(expected, float) and isinstance(given, int | float):
        return math.isclose(given, expected, rel_tol=_TOLERANCE, abs_tol=_TOLERANCE)
    return bool(given == expected)
