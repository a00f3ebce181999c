# SPDX-License-Identifier: Apache-2.0
"""Finds the packages that the user's code imports, also inside functions, without running it."""

import ast
import re
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from yeto.rl.user import stand_ins, user_code

_IMPORT_ERROR = re.compile(r"\b(ImportError|ModuleNotFoundError)\b")
_ANY_ERROR = re.compile(r"\b(Base)?Exception\b")
_NEVER_TRUE = re.compile(r"(\w+\.)?TYPE_CHECKING|__name__ == '__main__'")


@dataclass(frozen=True)
class Import:
    module: str  # The top-level name.
    place: str
    is_certain: bool  # False under a condition, or under a handler of all exceptions.
    has_stand_in: bool = False


def imports_of(name: str) -> list[Import]:
    """For MODULE:NAME and the local modules that it reaches. This leaves out the standard library,
    imports whose ImportError is handled, and functions that nothing refers to."""
    place, attribute = user_code.split_name(name)
    search = _Search(attribute.split("."))
    if place.endswith(".py"):
        search.roots.insert(0, user_code.locate(place).parent)
        search.add_file(user_code.locate(place), certain=True)
    else:
        search.add_module(place, name, certain=True)
    search.add_used_functions()
    return search.found


class _Search:
    def __init__(self, used_names: Iterable[str]) -> None:
        self.roots = [user_code.code_folder()]
        self.found: list[Import] = []
        self._used = set(used_names)
        self._seen: set[tuple[Path, bool]] = set()
        self._functions: dict[str, list[tuple[ast.AST, Path, bool]]] = {}

    def add_module(self, name: str, place: str, certain: bool) -> None:
        top = name.partition(".")[0]
        is_local = any(self._add_local(root, name, certain) for root in self.roots)
        if top and not is_local and top not in (*sys.stdlib_module_names, "yeto", "__main__"):
            self.found.append(Import(top, place, certain, stand_ins.covers(name)))
        if name.startswith("verifiers.v1.tasksets.harbor"):  # It imports that extra only later.
            self.found.append(Import("harbor", place, certain))

    def add_file(self, file: Path, certain: bool) -> None:
        if (file, certain) in self._seen:
            return
        self._seen.add((file, certain))
        try:
            source = file.read_bytes()
            tree = ast.parse(source)
        except (OSError, SyntaxError, ValueError):  # Importing the file reports this.
            return
        certain = certain and b"sys.path" not in source  # It may find modules anywhere.
        for node in tree.body:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not node.decorator_list:
                self._functions.setdefault(node.name, []).append((node, file, certain))
            else:
                self._visit([node], file, certain)

    def add_used_functions(self) -> None:
        while names := self._used.intersection(self._functions):
            for node, file, certain in self._functions.pop(min(names)):
                self._visit([node], file, certain)

    def _add_local(self, root: Path, name: str, certain: bool) -> bool:
        parts = name.split(".")
        paths = [root.joinpath(*parts[: depth + 1]) for depth in range(len(parts))]
        files = [file for path in paths for file in (path / "__init__.py", Path(f"{path}.py"))]
        files = list(filter(Path.is_file, files))
        for file in files:
            self.add_file(file, certain)
        return bool(files) or paths[-1].is_dir()

    def _visit(self, nodes: Iterable[ast.AST], file: Path, certain: bool) -> None:
        for node in nodes:
            self._note(node, file, certain)
            if isinstance(node, ast.If) and _NEVER_TRUE.fullmatch(ast.unparse(node.test)):
                self._visit(node.orelse, file, certain)
            elif isinstance(node, ast.If):
                self._visit([node.test], file, certain)
                self._visit([*node.body, *node.orelse], file, certain=False)
            elif isinstance(node, ast.Try | ast.With) and (handled := _handled_by(node)):
                if not _IMPORT_ERROR.search(handled):
                    children = ast.iter_child_nodes(node)
                    self._visit(children, file, certain and not _ANY_ERROR.search(handled))
            else:
                is_branch = isinstance(node, ast.match_case | ast.ExceptHandler)
                self._visit(ast.iter_child_nodes(node), file, certain and not is_branch)

    def _note(self, node: ast.AST, file: Path, certain: bool) -> None:
        modules = []
        match node:
            case ast.Name(id=name) | ast.Attribute(attr=name) | ast.alias(name=name, asname=str()):
                self._used.add(name)
            case ast.Import():
                modules = [alias.name for alias in node.names]
            case ast.ImportFrom(level=0):
                modules = [f"{node.module}.{alias.name}" for alias in node.names]
            case ast.ImportFrom() if node.level <= len(file.parents):
                for alias in node.names:
                    relative = ".".join(filter(None, [node.module, alias.name]))
                    self._add_local(file.parents[node.level - 1], relative, certain)
            case ast.Call(args=[ast.Constant(value=str(name)), *_]):
                if ast.unparse(node.func).endswith(("import_module", "__import__")):
                    modules = [name]
        for module in modules:
            self.add_module(module, f"{file.name}:{getattr(node, 'lineno', 0)}", certain)


def _handled_by(node: ast.Try | ast.With) -> str:
    """The source of the exception types that the statement catches and does not raise again."""
    if isinstance(node, ast.With):
        return " ".join(text for text in map(ast.unparse, node.items) if "suppress(" in text)
    handlers = (one for one in node.handlers if not isinstance(one.body[-1], ast.Raise))
    return " ".join(ast.unparse(one.type) if one.type else "Exception" for one in handlers)
