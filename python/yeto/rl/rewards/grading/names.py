# SPDX-License-Identifier: Apache-2.0
"""Decides where the names of a program and of its tests come from."""

import builtins
import re
import symtable
import sys
import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from importlib import import_module

from yeto.rl.rewards.grading import nodes

# verl and LiveCodeBench import all names of these modules in this order, and then the modules.
_MODULES = """string re datetime collections heapq bisect copy math random statistics itertools
    functools operator io sys json""".split()
NODE_CLASSES = ("ListNode", "TreeNode")
_NODE_HELPERS = ("list_node", "tree_node", "is_same_list", "is_same_tree")
_COMPARING = {"isclose", "fabs", "eq", "Counter", "deepcopy"}  # Tests judge results with these.


@cache
def _implicit() -> dict[str, str]:
    origins: dict[str, str] = {}
    for name in ["typing", *_MODULES]:
        module = import_module(name)
        public = getattr(module, "__all__", [one for one in vars(module) if one[0] != "_"])
        origins |= {one: f"{name}:{one}" for one in public if not hasattr(builtins, one)}
    origins |= {name: f"{nodes.__name__}:{name}" for name in NODE_CLASSES}
    return origins | {name: name for name in _MODULES}


def implicit_names(source: str) -> dict[str, str]:
    """Those that `source` may use without an import, each as MODULE or MODULE:NAME. Importing only
    them keeps the start quick."""
    origins = _implicit()
    return {word: origins[word] for word in origins.keys() & set(re.findall(r"\w+", source))}


@dataclass(frozen=True)
class NamesOfTests:
    """The names that tests use without defining them."""

    tested: list[str]  # They come from the answer.
    defaults: dict[str, str]  # For tested names that the answer need not define.
    own: dict[str, str]  # The answer has no say in these.


def names_of_tests(source: str, prompt: str, entry_point: str) -> NamesOfTests:
    """`prompt` is trusted code that runs before the tests. The answer cannot replace its helpers,
    a built-in function or a module, unless the tests call nothing else, as in `assert sum(1, 2)`.
    """
    free = _free_names(f"{prompt}\n{source}") & set(re.findall(r"\w+", source))
    called = set(re.findall(r"(?<![\w.])(\w+) *\(", source))
    implicit = {name: origin for name, origin in _implicit().items() if name in free}
    modules = free & {*sys.stdlib_module_names, "numpy", "pytest"} - called
    own = {name: name for name in modules} | ({"np": "numpy"} if "np" in free else {})
    if not free.isdisjoint(_NODE_HELPERS):
        own |= {name: f"{nodes.__name__}:{name}" for name in (*NODE_CLASSES, *_NODE_HELPERS)}
    reserved = {name for name in free if hasattr(builtins, name) or name in _COMPARING}
    tested = free - reserved - own.keys() | set(re.findall(r"^\w+", entry_point))
    imports_answer = re.search(r"\bimport solution\b|\bfrom solution import (?!\*)", source)
    has_other = imports_answer or tested - implicit.keys()
    defaults = {
        name: origin
        for name, origin in implicit.items()
        if name != entry_point and (has_other or name not in called or name in NODE_CLASSES)
    }
    if not tested and not imports_answer:
        tested = _innermost_calls(source, reserved)
        defaults = {name: implicit.get(name, f"builtins:{name}") for name in tested}
    own |= {name: implicit[name] for name in reserved - tested if name in implicit}
    return NamesOfTests(sorted(tested), defaults, own)


def _innermost_calls(source: str, names: set[str]) -> set[str]:
    """Of `assert abs(sum(1, 2) - 3) < 0.1`, this is `sum`."""
    return names & set(re.findall(r"(?<![\w.])(\w+) *\((?! *\w+ *\()", source))


def _free_names(source: str) -> set[str]:
    def symbols(table: symtable.SymbolTable) -> Iterator[symtable.Symbol]:
        yield from (one for one in table.get_symbols() if table is top or one.is_global())
        for child in table.get_children():
            yield from symbols(child)

    with warnings.catch_warnings(action="ignore"):  # Of escapes such as "\d".
        top = symtable.symtable(source, "tests.py", "exec")
    found = list(symbols(top))
    bound = {one.get_name() for one in found if one.is_assigned() or one.is_imported()}
    return {one.get_name() for one in found if not one.get_name().startswith("__")} - bound
