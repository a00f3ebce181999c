# SPDX-License-Identifier: Apache-2.0
"""Finds a row's tests for the reward `code`, in the layouts of the common data sets."""

from __future__ import annotations

import ast
import json
import sys
import warnings
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from yeto.errors import YetoError
from yeto.rl.rewards.conventions import answer_of

if TYPE_CHECKING:
    from yeto.rl.samples import Prompt

_COLUMNS = "tests test_list test test_cases input_output verification_info official_tests".split()
_NESTED = [*_COLUMNS, "assert_case", "functional"]
_LISTED_ROWS = 5


@dataclass(frozen=True)
class Assertions:
    source: str


@dataclass(frozen=True)
class StdioTest:
    stdin: str
    stdout: str


@dataclass(frozen=True)
class CallTest:
    function: str
    arguments: list[Any]
    result: Any


Test = Assertions | StdioTest | CallTest


def tests_of(columns: Mapping[str, Any]) -> list[Test]:
    """At least one. Raises YetoError (E_DATA) if the row has none that could fail a program."""
    name = next((name for name in _COLUMNS if columns.get(name)), None)
    value = columns[name] if name else answer_of(columns)
    if not value:
        raise YetoError("E_DATA", "the row has no tests")
    try:
        return _read(value, columns)
    except (ValueError, RecursionError) as error:
        where = f"the column `{name}`" if name else "the reference answer"
        raise YetoError("E_DATA", f"{where} has no usable tests: {error}") from None


def check_rows(prompts: Iterable[Prompt]) -> None:
    faults = []
    for prompt in prompts:
        try:
            tests_of(prompt.columns)
        except YetoError as error:
            faults.append(f"{prompt.place}: {error.what}")
    if faults:
        raise YetoError(
            "E_DATA",
            f"the reward code cannot test {len(faults):,} of the prompts",
            "\n    ".join(faults[:_LISTED_ROWS]),
            "remove these rows, or give them a column `tests` with assert statements or with "
            'pairs such as [{"input": "1 2", "output": "3"}]',
        )


def imported_modules(prompts: Iterable[Prompt]) -> dict[str, str]:
    """What assertions always import beyond the standard library, each with its first row."""
    places: dict[str, str] = {}
    for prompt in prompts:
        test = tests_of(prompt.columns)[0]
        if not isinstance(test, Assertions) or "import" not in test.source:
            continue
        for statement in parse_python(test.source).body:
            match statement:
                case ast.Import(aliases):
                    names = [alias.name for alias in aliases]
                case ast.ImportFrom(module=str(module)):
                    names = [module]
                case _:
                    continue
            for name in names:
                places.setdefault(name.partition(".")[0], prompt.place)
    return {name: place for name, place in places.items() if name not in sys.stdlib_module_names}


def parse_python(source: str) -> ast.Module:
    """Raises ValueError."""
    try:
        with warnings.catch_warnings(action="ignore"):  # Of escapes such as "\d".
            return ast.parse(source)
    except (SyntaxError, RecursionError, MemoryError) as error:
        raise ValueError(f"this is not Python: {error}") from None


def _read(value: Any, columns: Mapping[str, Any]) -> list[Test]:
    if isinstance(value, str):
        with suppress(json.JSONDecodeError):
            value = json.loads(value)
    match value:
        case {"language": str(language)} if not language.lower().startswith("py"):
            raise ValueError(f"they are for {language}, and only Python is run")
        case dict() if name := next((name for name in _NESTED if value.get(name)), None):
            return _read(value[name], columns)
        case {"inputs": [_, *_] as inputs, "outputs": list(outputs)}:
            if len(inputs) != len(outputs):
                raise ValueError(f"there are {len(inputs)} inputs and {len(outputs)} outputs")
            pairs = zip(inputs, outputs, strict=True)
            return [_pair(given, expected, value.get("fn_name")) for given, expected in pairs]
        case [_, *_] if all(isinstance(one, dict) for one in value):
            return [_pair(one.get("input"), one.get("output"), _function(one)) for one in value]
        case str() | [str(), *_]:
            return [_assertions(_text(value), columns)]
    raise ValueError(f"{value!r:.80} is neither assertions nor pairs of input and output")


def _function(pair: Mapping[str, Any]) -> Any:
    kind = str(pair.get("type") or pair.get("testtype"))
    if kind.startswith("function") and not pair.get("fn_name"):
        raise ValueError("a test of a function has no `fn_name`")
    return pair.get("fn_name")


def _pair(given: Any, expected: Any, function: Any) -> Test:
    if not function:
        return StdioTest(_text(given).removesuffix("\n") + "\n", _text(expected))
    if isinstance(given, str):  # One JSON value on each line, as verl has it.
        given = [json.loads(line) for line in given.strip().split("\n") if line]
        expected = json.loads(expected) if isinstance(expected, str) else expected
    if not (isinstance(given, list) and str(function).isidentifier()):
        raise ValueError("`fn_name` must be a name, and each input a list of arguments")
    return CallTest(function, given, expected)


def _text(value: Any) -> str:
    lines = value if isinstance(value, list) else [value]
    if not all(isinstance(line, str | int | float) for line in lines):
        raise ValueError(f"{value!r:.80} is neither text nor a list of lines")
    return "\n".join(map(str, lines))


def _assertions(source: str, columns: Mapping[str, Any]) -> Assertions:
    setup = [_text(columns.get(name) or "") for name in ("test_imports", "test_setup_code")]
    source = "\n".join([*filter(None, setup), source])
    if columns.get("entry_point") and "def check(" in source and "\ncheck(" not in source:
        source += f"\ncheck({columns['entry_point']})"
    if not _runs_assertion(parse_python(source)):
        raise ValueError("no assertion would run; test functions and classes are not collected")
    return Assertions(source)


def _runs_assertion(module: ast.Module) -> bool:
    """Whether the top level has one, or a function that it uses. If not, any program would pass."""
    definitions = ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef
    unused = {one.name: one for one in module.body if isinstance(one, definitions)}
    pending = [one for one in module.body if not isinstance(one, definitions)]
    while pending:
        for node in ast.walk(pending.pop()):
            match node:
                case ast.Assert() | ast.Raise():
                    return True
                case ast.Call(function) if "assert" in ast.unparse(function):
                    return True
                case ast.Name(name) if name in unused:
                    pending.append(unused.pop(name))
    return False
