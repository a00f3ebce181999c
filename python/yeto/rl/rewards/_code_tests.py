# SPDX-License-Identifier: Apache-2.0
"""Finds a row's tests and solutions for the reward `code`, in the layouts of common data sets."""

from __future__ import annotations

import base64
import io
import json
import pickle
import re
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn

from yeto.errors import YetoError
from yeto.rl.rewards._assertions import Assertions, read_assertions, tested_names
from yeto.rl.rewards.conventions import answer_of

if TYPE_CHECKING:
    from yeto.rl.samples import Prompt

_COLUMNS = "tests test_list test test_cases input_output verification_info official_tests".split()
_NESTED = [*_COLUMNS, "assert_case", "functional", "test_code"]
# All of these count together: those of CodeContests, LiveCodeBench and KodCode.
_PARTS = """public_tests private_tests generated_tests public_test_cases private_test_cases
    test_code""".split()
_SOLUTIONS = """canonical_solution reference_solution gold_standard_solution solutions solution
    completion code answer""".split()
_PYTHON_3 = (3, "PYTHON3")  # Among the languages of CodeContests.
_COMPRESSED = re.compile(r"eJ[\w+/]+=*")  # Base64 of zlib's header and data.
_DECOMPRESSED_BYTES_MAX = 1 << 30


@dataclass(frozen=True)
class StdioTest:
    stdin: str
    stdout: str


@dataclass(frozen=True)
class CallTest:
    function: str
    arguments: list[Any]
    result: Any
    may_be_wrapped: bool  # APPS and TACO put some expected results in a list.
    stdin: ClassVar[str] = ""


Pair = StdioTest | CallTest
Tests = Assertions | list[Pair]


def tests_of(columns: Mapping[str, Any]) -> Tests:
    """At least one. Raises YetoError (E_DATA) if the row has none that could fail a program."""
    pairs: list[Pair] = []
    for where, value in _sources(columns).items():
        try:
            found = _read(value, columns)
        except (ValueError, RecursionError) as error:
            raise YetoError("E_DATA", f"{where} has no usable tests: {error}") from None
        if isinstance(found, Assertions):
            return found
        pairs += found
    if not pairs:
        raise YetoError("E_DATA", "the row has no tests")
    return pairs


def solutions_of(columns: Mapping[str, Any]) -> list[str]:
    """The row's own Python programs."""
    sources = _sources(columns).values()
    for name in _SOLUTIONS:
        if not (value := columns.get(name)) or any(value is one for one in sources):
            continue
        match _from_json(value) if name == "solutions" else value:
            case {"language": list(languages), "solution": list(programs)}:
                pairs = zip(languages, programs, strict=False)
                return [program for language, program in pairs if language in _PYTHON_3]
            case list(programs):
                return [one for one in programs if isinstance(one, str)]
            case str(program):
                return [program]
    return []


def lacks_function(prompt: str, tests: Tests) -> bool:
    """Whether the prompt names nothing of what the tests call."""
    if isinstance(tests, Assertions):
        names = tested_names(tests)
    else:
        names = {one.function for one in tests[:1] if isinstance(one, CallTest)}
    return bool(names) and not any(name.lower() in prompt.lower() for name in names)


def imported_modules(prompts: Iterable[Prompt]) -> dict[str, str]:
    """What assertions always import beyond the standard library, each with its first row."""
    places: dict[str, str] = {}
    for prompt in prompts:
        source = str(list(_sources(prompt.columns).values())) + str(_setup(prompt.columns))
        if re.search("import|def test", source):  # Reading the tests takes longer.
            tests = tests_of(prompt.columns)
            for name in tests.packages if isinstance(tests, Assertions) else ():
                places.setdefault(name, prompt.place)
    return places


def _sources(columns: Mapping[str, Any]) -> dict[str, Any]:
    """The values that hold the row's tests, by a description of their place."""
    names = [name for name in _COLUMNS if columns.get(name)][:1]
    if not (names or any(map(columns.get, ("reward_model", "ground_truth", "label")))):
        names = [name for name in _PARTS if columns.get(name)]
    if names:
        return {f"the column `{name}`": columns[name] for name in names}
    return {"the reference answer": answer} if (answer := answer_of(columns)) else {}


def _read(value: Any, columns: Mapping[str, Any]) -> Tests:
    if isinstance(value, str) and _COMPRESSED.fullmatch(value):
        value = _decompressed(value)
    match value := _from_json(value):
        case {"language": str(language)} if not language.lower().startswith("py"):
            raise ValueError(f"they are for {language}, and only Python is run")
        case dict() if name := next((name for name in _NESTED if value.get(name)), None):
            given = {key: one for key, one in value.items() if one is not None}
            return _read(value[name], {**columns, **given})
        case {"inputs": [_, *_] as inputs, "outputs": list(outputs)} | {
            "input": list(inputs),
            "output": list(outputs),
        }:
            if len(inputs) != len(outputs):
                raise ValueError(f"there are {len(inputs)} inputs and {len(outputs)} outputs")
            function = value.get("fn_name")
            return [_pair(*one, function, True) for one in zip(inputs, outputs, strict=True)]
        case list() if all(isinstance(one, dict) for one in value):
            return [_listed_pair(one, columns) for one in value]
        case str() | [str(), *_]:
            source = "\n".join([*_setup(columns), _text(value)])
            return read_assertions(source, str(columns.get("entry_point") or ""))
    raise ValueError(f"{value!r:.80} is neither assertions nor pairs of input and output")


def _setup(columns: Mapping[str, Any]) -> list[str]:
    return [_text(columns[one]) for one in ("test_imports", "test_setup_code") if columns.get(one)]


def _from_json(value: Any) -> Any:
    if isinstance(value, str):
        with suppress(ValueError):
            return json.loads(value)
    return value


class _PlainUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> NoReturn:
        raise ValueError(f"the pickle refers to {module}.{name}, and only plain values are read")


def _decompressed(text: str) -> Any:
    """LiveCodeBench's private tests are JSON text, pickled, compressed and then in Base64."""
    try:
        stream = zlib.decompressobj()
        data = stream.decompress(base64.b64decode(text), _DECOMPRESSED_BYTES_MAX)
        if not stream.eof:
            raise ValueError("they are cut off, or larger than 1 GiB")
        return _PlainUnpickler(io.BytesIO(data)).load() if data[:1] == b"\x80" else data.decode()
    except Exception as error:  # A damaged pickle can raise nearly anything.
        raise ValueError(f"they cannot be decompressed: {error}") from None


def _listed_pair(pair: Mapping[str, Any], columns: Mapping[str, Any]) -> Pair:
    function = pair.get("fn_name")
    if not function and str(pair.get("type") or pair.get("testtype")).startswith("function"):
        match _from_json(pair.get("metadata") or columns.get("metadata")):
            case {"func_name": str(function)} if function:
                pass
            case _:
                raise ValueError("a test of a function has no `fn_name` or `metadata.func_name`")
    return _pair(pair.get("input"), pair.get("output"), function, bool(pair.get("fn_name")))


def _pair(given: Any, expected: Any, function: Any, may_be_wrapped: bool) -> Pair:
    if not function:
        return StdioTest(_text(given).removesuffix("\n") + "\n", _text(expected))
    if isinstance(given, str):  # One JSON value on each line, as verl has it.
        given = [json.loads(line) for line in given.strip().split("\n") if line]
        expected = json.loads(expected) if isinstance(expected, str) else expected
    if not (isinstance(given, list) and str(function).isidentifier()):
        raise ValueError("`fn_name` must be a name, and each input a list of arguments")
    return CallTest(function, given, expected, may_be_wrapped)


def _text(value: Any) -> str:
    lines = value if isinstance(value, list) else [value]
    if not all(isinstance(line, str | int | float) for line in lines):
        raise ValueError(f"{value!r:.80} is neither text nor a list of lines")
    return "\n".join(map(str, lines))
