# SPDX-License-Identifier: Apache-2.0
"""A leading underscore means that only the file itself, or a subclass, uses the name."""

import ast

from shared.paths import ROOT

PACKAGE = ROOT / "python/yeto"
# Members of PyTorch and Transformers whose names a file of Yeto happens to define too.
LIBRARIES = {"_modules", "_no_split_modules", "_parameters"}


def is_private(name):
    return name.startswith("_") and not name.startswith("__")


def defined_in(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            if getattr(node.value, "id", None) == "self":
                yield node.attr


def is_module(package, name):
    path = PACKAGE.parent.joinpath(*package.split("."), name)
    return any(path.with_suffix(suffix).exists() for suffix in ("", ".py", ".pyi"))


def foreign_uses(tree, defined_elsewhere):
    own = set(defined_in(tree))
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and is_private(node.attr):
            is_self = ast.unparse(node.value) in ("self", "cls", "super()")
            if not is_self and node.attr in defined_elsewhere and node.attr not in own:
                yield node.lineno, node.attr
        elif isinstance(node, ast.ImportFrom) and (node.module or "").startswith("yeto"):
            for alias in node.names:
                if is_private(alias.name) and not is_module(node.module, alias.name):
                    yield node.lineno, alias.name


def test_no_file_uses_a_private_name_of_another():
    paths = [*PACKAGE.rglob("*.py"), *PACKAGE.rglob("*.pyi")]
    trees = {path: ast.parse(path.read_text()) for path in paths}
    defined = {name for tree in trees.values() for name in defined_in(tree)} - LIBRARIES
    uses = [
        f"{path.relative_to(PACKAGE)}:{line} {name}"
        for path, tree in trees.items()
        for line, name in foreign_uses(tree, defined)
    ]
    assert not uses, "\n".join(uses)


def test_members_and_imports_are_found():
    code = "from yeto.host import _one\nfrom yeto import _core\nother._two = self._three"
    assert list(foreign_uses(ast.parse(code), {"_two", "_three"})) == [(1, "_one"), (3, "_two")]
