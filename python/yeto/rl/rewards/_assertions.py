# SPDX-License-Identifier: Apache-2.0
"""Reads tests that are Python source, without running them."""

import ast
import re
import symtable
import sys
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import TypeGuard

from yeto.rl.rewards.grading.names import names_of_tests

# With these, tests reach into the process of the program or share its files.
_SHARING = re.compile(
    r"\b(?:mock|monkeypatch|mocker|tmp_path|tmpdir|tempfile|pathlib|shutil|inspect|asyncio|"
    r"threading|concurrent|pickle|sqlite3|tracemalloc|caplog|assertLogs|warns|assertWarns|"
    r"namedtuple|globals|open|os|stdin)\b"
)
_PACKAGES_APART = {"numpy", "pytest"}  # Objects of other packages cannot be copied.
_DATA_METHODS = {"__init__", "__post_init__", "__repr__", "__str__", "__eq__", "__hash__", "__lt__"}
_FUNCTIONS = ast.FunctionDef, ast.AsyncFunctionDef
_OTHER_OPERAND = re.compile(r"^\s*assert\b(?!.*== *\w+\()", re.MULTILINE)


@dataclass(frozen=True)
class Assertions:
    source: str
    entry_point: str
    runner: str  # "" for a script, "pytest", or "plain" to run each of `collected`.
    collected: tuple[str, ...]  # Test functions and classes.
    packages: tuple[str, ...]  # What they always import beyond the standard library.
    needs_one_process: bool
    # The source of each data class, by its name. The program gets these too.
    classes: Mapping[str, str] = field(compare=False)


def parse_python(source: str) -> ast.Module:
    """Raises ValueError."""
    try:
        with warnings.catch_warnings(action="ignore"):  # Of escapes such as "\d".
            symtable.symtable(source, "tests.py", "exec")  # It finds further syntax errors.
            return ast.parse(source)
    except (SyntaxError, RecursionError, MemoryError) as error:
        raise ValueError(f"this is not Python: {error}") from None


def read_assertions(source: str, entry_point: str) -> Assertions:
    """Raises ValueError if they could not fail a program."""
    if entry_point and "def check(" in source and "\ncheck(" not in source:
        source += f"\ncheck({entry_point})"
    module = parse_python(source)
    tests = [one for one in module.body if _is_test(one)]
    statements = [one for one in module.body if not isinstance(one, (*_FUNCTIONS, ast.ClassDef))]
    calls_its_tests = all(len(re.findall(rf"\b{one.name}\b", source)) > 1 for one in tests)
    if calls_its_tests and _runs_assertion(module, statements):
        tests = []
    elif not _runs_assertion(module, [*statements, *tests]):
        raise ValueError("no assertion would run")
    packages = dict.fromkeys(_packages(module))
    runner = "plain" if tests else ""
    if tests and ("pytest" in packages or "@pytest" in source or any(map(_needs_pytest, tests))):
        runner, packages["pytest"] = "pytest", None
    classes = [one for one in module.body if isinstance(one, ast.ClassDef) and not _is_test(one)]
    return Assertions(
        source,
        entry_point,
        runner,
        tuple(one.name for one in tests),
        tuple(packages),
        not _PACKAGES_APART.issuperset(packages) or _shares_process(module, source),
        {one.name: ast.unparse(one) for one in classes},
    )


def tested_names(tests: Assertions) -> set[str]:
    """What the tests need from the program."""
    found = names_of_tests(tests.source, "", tests.entry_point)
    names = set(found.tested) - found.defaults.keys()
    for statement in parse_python(tests.source).body:
        match statement:
            case ast.ImportFrom(module="solution", names=aliases):
                names.update(filter(None, (n for one in aliases for n in (one.name, one.asname))))
            case ast.FunctionDef(name) | ast.ClassDef(name):  # The tests bring their own solution.
                names.discard(name)
    return names - {"*"}


def can_be_cheated(tests: Assertions) -> bool:
    """Whether they run in the program's process, need nothing of the program, or compare only its
    own objects, as in `assert add(Point(1), Point(2)) == Point(3)`."""
    has_own_values = _OTHER_OPERAND.search(tests.source)
    if tests.needs_one_process or (tests.entry_point and has_own_values):
        return tests.needs_one_process
    module, names = parse_python(tests.source), tested_names(tests)
    if not names and not re.search(r"\bimport solution\b|[ \t]from solution ", tests.source):
        return True
    conditions = [one.test for one in ast.walk(module) if isinstance(one, ast.Assert)]
    return bool(conditions) and all(
        isinstance(one, ast.Compare)
        and isinstance(call := one.comparators[0], ast.Call)
        and ast.unparse(call.func) in names
        for one in conditions
    )


def _is_test(node: ast.stmt) -> TypeGuard[ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef]:
    if isinstance(node, ast.ClassDef):
        is_named = node.name.startswith("Test") or _is_test_case(node)
        return is_named and any(map(_is_test, node.body))
    return isinstance(node, _FUNCTIONS) and node.name.startswith("test")


def _is_test_case(node: ast.ClassDef) -> bool:
    return any(ast.unparse(base).endswith("TestCase") for base in node.bases)


def _needs_pytest(test: ast.stmt) -> bool:
    """It takes longer to start than most tests take, so plain ones run without it."""
    if isinstance(test, ast.ClassDef):
        return not _is_test_case(test)
    return not isinstance(test, ast.FunctionDef) or len(test.args.args) > len(test.args.defaults)


def _packages(module: ast.Module) -> Iterator[str]:
    for statement in module.body:
        match statement:
            case ast.Import(aliases):
                names = [alias.name for alias in aliases]
            case ast.ImportFrom(module=str(name)):
                names = [name]
            case _:
                continue
        packages = (name.partition(".")[0] for name in names)
        yield from (one for one in packages if one not in (*sys.stdlib_module_names, "solution"))


def _shares_process(module: ast.Module, source: str) -> bool:
    if "random.seed(" in source and not re.search(r"random\.(?!seed)\w+\(", source):
        return True  # The seed is meant for the program.
    if not (_SHARING.search(source) or "class " in source):  # Most rows need no walk.
        return False
    for node in ast.walk(module):
        match node:
            case ast.ClassDef(bases=bases, body=body) if not _is_test(node):
                methods = {one.name for one in body if isinstance(one, _FUNCTIONS)}
                if methods - _DATA_METHODS or {ast.unparse(one) for one in bases} - {"object"}:
                    return True
            case ast.Name(name) | ast.Attribute(attr=name) | ast.arg(name):
                if _SHARING.fullmatch(name):
                    return True
            case ast.ImportFrom(module=str(name)) if name != "solution":
                if _SHARING.search(ast.unparse(node)):
                    return True
    return False


def _runs_assertion(module: ast.Module, statements: list[ast.stmt]) -> bool:
    """Whether these have one, or a function that they use. If not, any program would pass."""
    definitions = (*_FUNCTIONS, ast.ClassDef)
    unused = {one.name: one for one in module.body if isinstance(one, definitions)}
    pending = list(statements)
    while pending:
        for node in ast.walk(pending.pop()):
            match node:
                case ast.Assert() | ast.Raise():
                    return True
                case ast.Call(function) if re.search("assert|raises", ast.unparse(function)):
                    return True
                case ast.Name(name) if name in unused:
                    pending.append(unused.pop(name))
    return False
